# Fixed workers: permanent nodes that belong to no NodePool. Joinery never terminates them, and drains them only on
# request.
#
# They are created together with the control plane, so Terraform has no bootstrap token to give them. Each one waits at
# boot until Joinery publishes a token in Parameter Store, and then joins by itself.
#
# userdata.sh is generated from userdata_templates/base-worker.sh.j2 by `make generate`. Do not edit it.

# The region's name is parsed from `endpoint` (ec2.REGION.amazonaws.com), which works with both provider versions:
# version 5 lacks the attribute `region`, and version 6 deprecates `name`.
data "aws_region" "current" {}

data "aws_ssm_parameter" "image" {
  count = var.image_id == null ? 1 : 0

  name = "/aws/service/canonical/ubuntu/server/24.04/stable/current/${var.architecture}/hvm/ebs-gp3/ami-id"
}

locals {
  # Joinery admits these instances because of the first two tags. The third says that they prove their EC2 identity, so
  # that nobody can join in their name with only the token.
  tags = merge(var.tags, { "joinery.sh/cluster" = var.cluster, "joinery.sh/role" = "base", "joinery.sh/attested" = "true" })

  # One entry for each instance, with a key such as "web-0". `subnet` is an index into the subnets, which element()
  # wraps around. Unless the group names a subnet, it starts at one chosen by the hash of its name, and continues
  # round-robin. So adding or removing a group does not affect the others.
  instances = merge([for name, group in var.groups : { for index in range(group.machines) : "${name}-${index}" => {
    group  = group
    subnet = group.subnet == null ? parseint(substr(md5(name), 0, 6), 16) + index : group.subnet
  } }]...)
}

resource "aws_instance" "this" {
  # checkov:skip=CKV_AWS_126: detailed monitoring costs extra and nothing here reads it
  for_each = local.instances

  ami                     = var.image_id == null ? nonsensitive(data.aws_ssm_parameter.image[0].value) : var.image_id
  instance_type           = each.value.group.instance_type
  availability_zone       = length(var.zones) == 0 ? null : element(var.zones, each.value.subnet)
  subnet_id               = element(var.subnet_ids, each.value.subnet)
  vpc_security_group_ids  = var.security_group_ids
  iam_instance_profile    = var.instance_profile
  key_name                = var.key_name
  disable_api_termination = var.termination_protection
  ebs_optimized           = true

  # The script reads this JSON document from /etc/joinery/machine.json.
  user_data_base64 = base64gzip(replace(file("${path.module}/userdata.sh"), "@JOINERY_MACHINE@", jsonencode({
    region         = split(".", data.aws_region.current.endpoint)[1]
    factsParameter = var.facts_parameter
    labels         = each.value.group.labels
    taints         = each.value.group.taints
    beforeSetup    = var.before_setup
  })))

  # Pods are one network hop further away, so with a hop limit of 1 they cannot use this instance's IAM role.
  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
    instance_metadata_tags      = "disabled"
  }

  # The tags are set here, because volume_tags would also remove the tags that the EBS CSI driver puts on pods' volumes.
  root_block_device {
    volume_size = each.value.group.volume_gib
    volume_type = "gp3"
    encrypted   = true
    tags        = merge(local.tags, { Name = "${var.cluster}-${each.key}" })
  }

  tags = merge(local.tags, { Name = "${var.cluster}-${each.key}" })

  lifecycle {
    # The AMI and userData matter only at the first boot; use kubectl to change the labels and taints of an existing
    # node. Adding a zone must not move an instance either.
    ignore_changes = [ami, user_data_base64, availability_zone, subnet_id]

    # ignore_changes would otherwise hide that the instance's zone or subnet was removed from the list.
    postcondition {
      condition     = length(var.zones) == 0 ? contains(var.subnet_ids, self.subnet_id) : contains(var.zones, self.availability_zone)
      error_message = "The zone or subnet of ${each.key} is no longer listed. List it again, or replace the instance with -replace, which deletes its disk."
    }
  }
}
