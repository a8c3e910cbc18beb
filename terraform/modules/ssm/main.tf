# The parameters in Parameter Store from which new instances learn how to join the cluster.
#
# Terraform creates only the public ones, with placeholder values that Joinery and the control plane overwrite. It owns
# them so that `terraform destroy` deletes them. Otherwise a new cluster with the same name would find the old one's
# endpoint.
#
# The bootstrap token and the ticket (the secrets for joining the control plane) are not resources, because Terraform
# would store their values in its state.

locals {
  prefix = coalesce(var.prefix, "/joinery/${var.cluster}")
  tags   = merge(var.tags, { "joinery.sh/cluster" = var.cluster })

  # The version of the defaults that a new cluster gets. Raise it to introduce a default that existing clusters must not
  # get; the modules manifests and network compare it. The description must contain it: see the output defaults_version.
  newest_defaults   = 6
  state_description = "Whether the cluster was made, with version ${local.newest_defaults} of the defaults; written by its first control-plane machine"
}

# The cluster's endpoint, CA and version. Fixed workers wait until the value is a JSON object.
resource "aws_ssm_parameter" "join_facts" {
  # checkov:skip=CKV2_AWS_34: what it holds is public
  name        = "${local.prefix}/join-facts"
  description = "Public facts for joining ${var.cluster}; written by Joinery"
  type        = "String"
  value       = "not there yet"
  tags        = local.tags

  lifecycle {
    ignore_changes = [value, description]
  }
}

# The value is "new" until the first control-plane instance has created the cluster. A replacement of that instance then
# joins the cluster, instead of creating a second one.
resource "aws_ssm_parameter" "control_plane_state" {
  # checkov:skip=CKV2_AWS_34: what it holds is public
  name        = "${local.prefix}/control-plane/state"
  description = local.state_description
  type        = "String"
  value       = "new"

  # The tags are written only at creation, so a cluster keeps its version of the defaults when the modules are upgraded.
  # All tags must be ignored, not only this one, because a single computed tag makes all of them unknown during a plan.
  tags = merge(local.tags, { "joinery.sh/defaults" = tostring(local.newest_defaults) })

  lifecycle {
    ignore_changes = [value, description, tags]
  }
}

resource "aws_kms_key" "this" {
  # checkov:skip=CKV2_AWS_64: the default policy leaves it to IAM, where the module iam narrows it
  count = var.create_kms_key ? 1 : 0

  description             = "Bootstrap tokens of ${var.cluster}"
  enable_key_rotation     = true
  deletion_window_in_days = 7
  tags                    = local.tags
}
