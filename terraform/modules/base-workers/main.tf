# Fixed workers. They join by themselves with the token that Joinery publishes, and are admitted for their tags
# joinery.sh/cluster and joinery.sh/role=base. The tag joinery.sh/attested says that they prove which instance they are,
# so that the token alone admits nobody in their name. Joinery never terminates them, and drains them only on request.

# The region is taken from its endpoint: version 5 of the provider lacks `region`, and version 6 warns of `name`.
data "aws_region" "current" {}

data "aws_ssm_parameter" "image" {
  count = var.image_id == null ? 1 : 0

  name = "/aws/service/canonical/ubuntu/server/24.04/stable/current/${var.architecture}/hvm/ebs-gp3/ami-id"
}

locals {
  tags = merge(var.tags, { "joinery.sh/cluster" = var.cluster, "joinery.sh/role" = "base", "joinery.sh/attested" = "true" })

  # A new machine's subnet follows from its name, whatever other groups there are.
  machines = merge([for name, group in var.groups : { for index in range(group.machines) : "${name}-${index}" => {
    group  = group
    subnet = group.subnet == null ? parseint(substr(md5(name), 0, 6), 16) + index : group.subnet
  } }]...)
}

resource "aws_instance" "this" {
  # checkov:skip=CKV_AWS_126: detailed monitoring costs extra and nothing here reads it
  for_each = local.machines

  ami                     = var.image_id == null ? nonsensitive(data.aws_ssm_parameter.image[0].value) : var.image_id
  instance_type           = each.value.group.instance_type
  availability_zone       = length(var.zones) == 0 ? null : element(var.zones, each.value.subnet)
  subnet_id               = element(var.subnet_ids, each.value.subnet)
  vpc_security_group_ids  = var.security_group_ids
  iam_instance_profile    = var.instance_profile
  key_name                = var.key_name
  disable_api_termination = var.termination_protection
  ebs_optimized           = true

  user_data_base64 = base64gzip(replace(file("${path.module}/userdata.sh"), "@JOINERY_MACHINE@", jsonencode({
    region         = split(".", data.aws_region.current.endpoint)[1]
    factsParameter = var.facts_parameter
    labels         = each.value.group.labels
    taints         = each.value.group.taints
    beforeSetup    = var.before_setup
  })))

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
    instance_metadata_tags      = "disabled"
  }

  # Tags of its own: volume_tags would take those away that the EBS driver gives the volumes of pods.
  root_block_device {
    volume_size = each.value.group.volume_gib
    volume_type = "gp3"
    encrypted   = true
    tags        = merge(local.tags, { Name = "${var.cluster}-${each.key}" })
  }

  tags = merge(local.tags, { Name = "${var.cluster}-${each.key}" })

  lifecycle {
    # Image and userData count at the first boot only. Labels and taints of a node that has joined are changed with kubectl.
    # A machine also stays where it is when a zone is added.
    ignore_changes = [ami, user_data_base64, availability_zone, subnet_id]

    postcondition {
      condition     = length(var.zones) == 0 ? contains(var.subnet_ids, self.subnet_id) : contains(var.zones, self.availability_zone)
      error_message = "The zone or subnet of ${each.key} is no longer listed. List it again, or give up the machine and its disk with -replace."
    }
  }
}
