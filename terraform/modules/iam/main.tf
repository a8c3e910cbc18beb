# Three IAM roles with their instance profiles, so that only the control plane has the permission to launch instances:
#
#   control-plane   the control plane, where Joinery's daemon (the agent) runs
#   base            the fixed workers: permanent nodes that Terraform creates
#   node            the nodes that Joinery launches
#
# The policy documents are in policies/. For each action, docs/operate/security.md says which call needs it, and what
# happens without it.

data "aws_caller_identity" "current" {}

data "aws_partition" "current" {}

# The region's name is parsed from `endpoint` (ec2.REGION.amazonaws.com), which works with both provider versions:
# version 5 lacks the attribute `region`, and version 6 deprecates `name`.
data "aws_region" "current" {}

locals {
  tags = merge(var.tags, { "joinery.sh/cluster" = var.cluster })
  template_values = {
    partition = data.aws_partition.current.partition
    suffix    = data.aws_partition.current.dns_suffix
    account   = data.aws_caller_identity.current.account_id
    region    = split(".", data.aws_region.current.endpoint)[1]
    prefix    = var.prefix
  }
  roles = toset(["control-plane", "base", "node"])

  trust_policy = templatefile("${path.module}/policies/trust.json.tftpl", local.template_values)
  agent_policy = templatefile("${path.module}/policies/agent.json.tftpl", merge(local.template_values, {
    cluster   = var.cluster
    discovery = var.discovery_tag
    node_role = aws_iam_role.this["node"].arn
  }))
  node_policy          = templatefile("${path.module}/policies/node.json.tftpl", local.template_values)
  guard_policy         = templatefile("${path.module}/policies/guard.json.tftpl", local.template_values)
  control_plane_policy = templatefile("${path.module}/policies/control-plane.json.tftpl", local.template_values)
  images_policy        = templatefile("${path.module}/policies/images.json.tftpl", local.template_values)
  session_policy       = templatefile("${path.module}/policies/session.json.tftpl", {})
  disks_policy         = templatefile("${path.module}/policies/disks.json.tftpl", merge(local.template_values, { disk_keys = var.disk_kms_key_arns }))
  target_groups_policy = templatefile("${path.module}/policies/target-groups.json.tftpl", { target_groups = var.target_group_arns })
  queue_policy         = var.use_queue ? templatefile("${path.module}/policies/queue.json.tftpl", { queue = var.queue_arn }) : null

  # Workers may decrypt only the bootstrap token. The control plane may encrypt and decrypt all of the cluster's
  # parameters.
  key_policy_by_role = { for role in local.roles : role => var.use_kms_key ? templatefile("${path.module}/policies/key.json.tftpl", merge(local.template_values, {
    key       = var.kms_key_arn
    actions   = role == "control-plane" ? ["kms:Decrypt", "kms:Encrypt"] : ["kms:Decrypt"]
    parameter = role == "control-plane" ? "*" : "bootstrap-token"
  })) : null }

  # The inline policies. Each key is ROLE/POLICY_NAME, which aws_iam_role_policy.this splits again.
  policies = merge(
    { "control-plane/agent" = local.agent_policy, "control-plane/control-plane" = local.control_plane_policy },
    { "base/join" = local.node_policy, "node/join" = local.node_policy },
    # The guard denies workers the secrets for joining the control plane. A deny overrides any additional policy, such
    # as AmazonSSMManagedInstanceCore, which allows reading every parameter.
    { "base/guard" = local.guard_policy, "node/guard" = local.guard_policy },
    var.pull_from_ecr ? { for role in local.roles : "${role}/images" => local.images_policy } : {},
    var.use_kms_key ? { for role in local.roles : "${role}/key" => local.key_policy_by_role[role] } : {},
    var.use_queue ? { "control-plane/queue" = local.queue_policy } : {},
    var.session_manager ? { for role in local.roles : "${role}/session" => local.session_policy } : {},
    length(var.disk_kms_key_arns) > 0 ? { "control-plane/disks" = local.disks_policy } : {},
    length(var.target_group_arns) > 0 ? { "control-plane/target-groups" = local.target_groups_policy } : {},
  )
}

resource "aws_iam_role" "this" {
  for_each = local.roles

  name                 = "${var.cluster}-${each.key}"
  description          = "Machines of ${var.cluster}: ${each.key}"
  assume_role_policy   = local.trust_policy
  permissions_boundary = var.permissions_boundary

  tags = local.tags
}

resource "aws_iam_role_policy" "this" {
  for_each = local.policies

  name   = split("/", each.key)[1]
  role   = aws_iam_role.this[split("/", each.key)[0]].name
  policy = each.value
}

# Attaches every additional policy to every role. Each pair is [role, key of the policy].
resource "aws_iam_role_policy_attachment" "additional" {
  for_each = { for pair in setproduct(local.roles, keys(var.additional_policy_arns)) : "${pair[0]}/${pair[1]}" => pair }

  role       = aws_iam_role.this[each.value[0]].name
  policy_arn = var.additional_policy_arns[each.value[1]]
}

resource "aws_iam_instance_profile" "this" {
  for_each = local.roles

  name = "${var.cluster}-${each.key}"
  role = aws_iam_role.this[each.key].name

  tags = local.tags

  # Instances depend on their profile, so this also makes them wait for its policies. (A boot script retries while a
  # permission is missing, but a launch fails without the profile.)
  depends_on = [aws_iam_role_policy.this]
}

resource "aws_iam_service_linked_role" "spot" {
  count = var.create_spot_role ? 1 : 0

  aws_service_name = "spot.amazonaws.com"
  description      = "EC2 Spot launches by it"
}
