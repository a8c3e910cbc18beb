data "aws_caller_identity" "joinery-daemon-team-joinery-control-plane-09b8a041" {}

# The daemon may launch into these subnets, terminate only what it has launched, and write the join token.
resource "aws_iam_policy" "joinery-daemon-team-joinery-control-plane-09b8a041" {
  name = "joinery-daemon-team-joinery-control-plane-09b8a041"

  policy = <<-JSON
    {"Version": "2012-10-17", "Statement": [
      {"Sid": "See", "Effect": "Allow", "Action": ["ec2:DescribeCapacityReservations", "ec2:DescribeImages", "ec2:DescribeInstances", "ec2:DescribeInstanceStatus", "ec2:DescribeInstanceTypeOfferings", "ec2:DescribeInstanceTypes", "ec2:DescribeKeyPairs", "ec2:DescribeLaunchTemplates", "ec2:DescribePlacementGroups", "ec2:DescribeSecurityGroups", "ec2:DescribeSnapshots", "ec2:DescribeSpotInstanceRequests", "ec2:DescribeSpotPriceHistory", "ec2:DescribeSubnets", "ec2:DescribeVolumes"], "Resource": "*", "Condition": {"StringEquals": {"aws:RequestedRegion": "ap-northeast-2"}}},
      {"Sid": "Prices", "Effect": "Allow", "Action": ["freetier:GetAccountPlanState", "pricing:GetProducts", "servicequotas:GetServiceQuota"], "Resource": "*"},
      {"Sid": "Profiles", "Effect": "Allow", "Action": ["iam:GetInstanceProfile", "iam:ListInstanceProfilesForRole"], "Resource": ["arn:aws:iam::123456789012:instance-profile/*", "arn:aws:iam::123456789012:role/joinery-node"]},
      {"Sid": "LaunchFrom", "Effect": "Allow", "Action": ["ec2:CreateFleet", "ec2:RunInstances"], "Resource": ["arn:aws:ec2:ap-northeast-2::image/*", "arn:aws:ec2:ap-northeast-2:*:snapshot/*", "arn:aws:ec2:ap-northeast-2:*:network-interface/*", "arn:aws:ec2:ap-northeast-2:*:spot-instances-request/*", "arn:aws:ec2:ap-northeast-2:*:capacity-reservation/*", "arn:aws:ec2:ap-northeast-2:*:placement-group/*", "arn:aws:ec2:ap-northeast-2:*:key-pair/*"]},
      {"Sid": "LaunchInto", "Effect": "Allow", "Action": ["ec2:CreateFleet", "ec2:RunInstances"], "Resource": ["arn:aws:ec2:ap-northeast-2:*:security-group/sg-8f5f4ab53a5e91bdc", "arn:aws:ec2:ap-northeast-2:*:subnet/subnet-3beba4ad0e4cd8a91"]},
      {"Sid": "LaunchBy", "Effect": "Allow", "Action": ["ec2:CreateFleet", "ec2:RunInstances"], "Resource": "arn:aws:ec2:ap-northeast-2:*:launch-template/*", "Condition": {"StringEquals": {"aws:ResourceTag/joinery.sh/cluster": "team", "aws:ResourceTag/joinery.sh/managed": "true"}}},
      {"Sid": "LaunchTagged", "Effect": "Allow", "Action": ["ec2:CreateFleet", "ec2:RunInstances", "ec2:CreateLaunchTemplate"], "Resource": ["arn:aws:ec2:ap-northeast-2:*:fleet/*", "arn:aws:ec2:ap-northeast-2:*:instance/*", "arn:aws:ec2:ap-northeast-2:*:volume/*", "arn:aws:ec2:ap-northeast-2:*:launch-template/*"], "Condition": {"StringEquals": {"aws:RequestTag/joinery.sh/cluster": "team", "aws:RequestTag/joinery.sh/managed": "true"}, "Null": {"aws:RequestTag/joinery.sh/role": "true"}}},
      {"Sid": "TagAtCreation", "Effect": "Allow", "Action": "ec2:CreateTags", "Resource": ["arn:aws:ec2:ap-northeast-2:*:fleet/*", "arn:aws:ec2:ap-northeast-2:*:instance/*", "arn:aws:ec2:ap-northeast-2:*:volume/*", "arn:aws:ec2:ap-northeast-2:*:launch-template/*"], "Condition": {"StringEquals": {"aws:RequestTag/joinery.sh/cluster": "team", "ec2:CreateAction": ["CreateFleet", "RunInstances", "CreateLaunchTemplate"]}}},
      {"Sid": "GiveBack", "Effect": "Allow", "Action": ["ec2:TerminateInstances", "ec2:DeleteLaunchTemplate"], "Resource": ["arn:aws:ec2:ap-northeast-2:*:instance/*", "arn:aws:ec2:ap-northeast-2:*:launch-template/*"], "Condition": {"StringEquals": {"aws:ResourceTag/joinery.sh/cluster": "team", "aws:ResourceTag/joinery.sh/managed": "true"}, "Null": {"aws:ResourceTag/joinery.sh/role": "true"}}},
      {"Sid": "ChangeOwn", "Effect": "Allow", "Action": "ec2:ModifyInstanceAttribute", "Resource": ["arn:aws:ec2:ap-northeast-2:*:instance/*", "arn:aws:ec2:ap-northeast-2:*:volume/*"], "Condition": {"StringEquals": {"aws:ResourceTag/joinery.sh/cluster": "team", "aws:ResourceTag/joinery.sh/managed": "true"}, "Null": {"aws:ResourceTag/joinery.sh/role": "true"}}},
      {"Sid": "BakeFrom", "Effect": "Allow", "Action": "ec2:CreateImage", "Resource": "arn:aws:ec2:ap-northeast-2:*:instance/*", "Condition": {"StringEquals": {"aws:ResourceTag/joinery.sh/cluster": "team", "aws:ResourceTag/joinery.sh/managed": "true"}, "Null": {"aws:ResourceTag/joinery.sh/bake": "false"}}},
      {"Sid": "BakeTagged", "Effect": "Allow", "Action": "ec2:CreateImage", "Resource": ["arn:aws:ec2:ap-northeast-2:*:image/*", "arn:aws:ec2:ap-northeast-2:*:snapshot/*"], "Condition": {"StringEquals": {"aws:RequestTag/joinery.sh/cluster": "team", "aws:RequestTag/joinery.sh/managed": "true"}}},
      {"Sid": "TagAtBaking", "Effect": "Allow", "Action": "ec2:CreateTags", "Resource": ["arn:aws:ec2:ap-northeast-2:*:image/*", "arn:aws:ec2:ap-northeast-2:*:snapshot/*"], "Condition": {"StringEquals": {"aws:RequestTag/joinery.sh/cluster": "team", "ec2:CreateAction": "CreateImage"}}},
      {"Sid": "RemoveBaked", "Effect": "Allow", "Action": ["ec2:DeregisterImage", "ec2:DeleteSnapshot"], "Resource": ["arn:aws:ec2:ap-northeast-2:*:image/*", "arn:aws:ec2:ap-northeast-2:*:snapshot/*"], "Condition": {"StringEquals": {"aws:ResourceTag/joinery.sh/cluster": "team", "aws:ResourceTag/joinery.sh/managed": "true"}, "Null": {"aws:ResourceTag/joinery.sh/plain-image": "false"}}},
      {"Sid": "ReadConsoles", "Effect": "Allow", "Action": "ec2:GetConsoleOutput", "Resource": "arn:aws:ec2:ap-northeast-2:*:instance/*", "Condition": {"StringEquals": {"aws:ResourceTag/joinery.sh/cluster": "team"}}},
      {"Sid": "NodeRole", "Effect": "Allow", "Action": "iam:PassRole", "Resource": ["arn:aws:iam::123456789012:role/joinery-node"], "Condition": {"StringEquals": {"iam:PassedToService": ["ec2.amazonaws.com", "ec2.amazonaws.com.cn"]}}},
      {"Sid": "Token", "Effect": "Allow", "Action": ["ssm:GetParameter", "ssm:PutParameter"], "Resource": ["arn:aws:ssm:ap-northeast-2:123456789012:parameter/joinery/team/bootstrap-token", "arn:aws:ssm:ap-northeast-2:123456789012:parameter/joinery/team/join-facts"]},
      {"Sid": "PublicImages", "Effect": "Allow", "Action": "ssm:GetParameter", "Resource": "arn:aws:ssm:ap-northeast-2::parameter/aws/service/*"}
    ]}
  JSON

  lifecycle {
    create_before_destroy = true

    precondition {
      condition     = data.aws_caller_identity.joinery-daemon-team-joinery-control-plane-09b8a041.account_id == "123456789012"
      error_message = "This policy is for the AWS account 123456789012."
    }
  }
}

# If the role has managed_policy_arns, add the policy there instead, or Terraform detaches it again.
resource "aws_iam_role_policy_attachment" "joinery-daemon-team-joinery-control-plane-09b8a041" {
  role       = "joinery-control-plane"
  policy_arn = aws_iam_policy.joinery-daemon-team-joinery-control-plane-09b8a041.arn

  lifecycle {
    create_before_destroy = true
  }
}

data "aws_caller_identity" "joinery-node-team-joinery-node-82b265ff" {}

# New nodes may read the join token.
resource "aws_iam_policy" "joinery-node-team-joinery-node-82b265ff" {
  name = "joinery-node-team-joinery-node-82b265ff"

  policy = <<-JSON
    {"Version": "2012-10-17", "Statement": [
      {"Effect": "Allow", "Action": "ssm:GetParameter", "Resource": ["arn:aws:ssm:ap-northeast-2:123456789012:parameter/joinery/team/bootstrap-token", "arn:aws:ssm:ap-northeast-2:123456789012:parameter/joinery/team/join-facts"]}
    ]}
  JSON

  lifecycle {
    create_before_destroy = true

    precondition {
      condition     = data.aws_caller_identity.joinery-node-team-joinery-node-82b265ff.account_id == "123456789012"
      error_message = "This policy is for the AWS account 123456789012."
    }
  }
}

# If the role has managed_policy_arns, add the policy there instead, or Terraform detaches it again.
resource "aws_iam_role_policy_attachment" "joinery-node-team-joinery-node-82b265ff" {
  role       = "joinery-node"
  policy_arn = aws_iam_policy.joinery-node-team-joinery-node-82b265ff.arn

  lifecycle {
    create_before_destroy = true
  }
}
# `joinery install` updates this file, unless it was edited: efe87b3347c9ac56
