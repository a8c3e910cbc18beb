# Run this wherever the AWS command line has your own credentials, such as in CloudShell. It can be run again.
(
set -e
command -v aws >/dev/null || { echo "this needs the AWS command line; CloudShell has it" >&2; exit 1; }
exists() { aws iam "$@" >/dev/null 2>&1; }
unattached() {
  echo "No policy was lost. If role $1 has its quota of policies, 10 by default, detach one or raise that." >&2
  exit 1
}

# put_policy ROLE NAME ARN DOCUMENT
put_policy() {
  if exists get-policy --policy-arn "$3"; then
    # IAM keeps at most five versions.
    for old in $(aws iam list-policy-versions --policy-arn "$3" \
      --query 'Versions[?!IsDefaultVersion].VersionId' --output text); do
      aws iam delete-policy-version --policy-arn "$3" --version-id "$old"
    done
    aws iam create-policy-version --policy-arn "$3" --policy-document "$4" --set-as-default >/dev/null
  else
    aws iam create-policy --policy-name "$2" --policy-document "$4" >/dev/null
  fi
  aws iam attach-role-policy --role-name "$1" --policy-arn "$3" || unattached "$1"
  echo "role $1 has the policy $2"
}

[ "$(aws sts get-caller-identity --query Account --output text)" = 123456789012 ] ||
  { echo 'This script is for the AWS account 123456789012; choose that with AWS_PROFILE. Nothing was changed.' >&2; exit 1; }

# The daemon may launch into these subnets, terminate only what it has launched, and write the join token.
put_policy joinery-control-plane joinery-daemon-team-joinery-control-plane-09b8a041 arn:aws:iam::123456789012:policy/joinery-daemon-team-joinery-control-plane-09b8a041 '{"Version": "2012-10-17", "Statement": [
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
]}'

# New nodes may read the join token.
put_policy joinery-node joinery-node-team-joinery-node-82b265ff arn:aws:iam::123456789012:policy/joinery-node-team-joinery-node-82b265ff '{"Version": "2012-10-17", "Statement": [
  {"Effect": "Allow", "Action": "ssm:GetParameter", "Resource": ["arn:aws:ssm:ap-northeast-2:123456789012:parameter/joinery/team/bootstrap-token", "arn:aws:ssm:ap-northeast-2:123456789012:parameter/joinery/team/join-facts"]}
]}'
)
[ $? = 0 ] && printf '%s\n' Next: '  kubectl apply -f joinery/pools.yaml && joinery try workers'
# `joinery install` updates this file, unless it was edited: c6c0bc79fb6a4d08
