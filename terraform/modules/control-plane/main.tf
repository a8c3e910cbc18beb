# The control plane: one instance with a fixed address, or three behind a network load balancer.
#
# Terraform only launches the instances. Their userData creates the cluster on the first one, and joins the others. They
# exchange secrets through Parameter Store, so none is in the userData or in Terraform's state.
#
# userdata.sh is generated from userdata_templates/control-plane.sh.j2 by `make generate`. Do not edit it.

# The region's name is parsed from `endpoint` (ec2.REGION.amazonaws.com), which works with both provider versions:
# version 5 lacks the attribute `region`, and version 6 deprecates `name`.
data "aws_region" "current" {}

data "aws_ssm_parameter" "image" {
  count = var.image_id == null ? 1 : 0

  name = "/aws/service/canonical/ubuntu/server/24.04/stable/current/${var.architecture}/hvm/ebs-gp3/ami-id"
}

locals {
  tags              = merge(var.tags, { "joinery.sh/cluster" = var.cluster, "joinery.sh/role" = "control-plane" })
  has_load_balancer = var.machines > 1
  fixed_private_ip  = local.has_load_balancer ? null : var.private_ip
  # AWS allows at most 32 letters, digits and hyphens, with no hyphen at either end, and reserves the prefix
  # "internal-".
  load_balancer_name = trim(substr(replace(replace("${var.cluster}-api", "/[^A-Za-z0-9-]/", "-"), "/^internal-/", ""), 0, 32), "-")
  api_host           = local.has_load_balancer ? aws_lb.api[0].dns_name : local.fixed_private_ip

  # The default version and download URL of each CNI plugin. %s stands for the version.
  pod_networks = {
    flannel = {
      version = "0.27.4"
      source  = "https://github.com/flannel-io/flannel/releases/download/v%s/kube-flannel.yml"
    }
    calico = {
      version = "3.30.3"
      source  = "https://raw.githubusercontent.com/projectcalico/calico/v%s/manifests/calico.yaml"
    }
    # Cilium publishes no manifest, and is installed by its CLI. `source` is the CLI's URL, but `version` is Cilium's
    # own. 1.19 is tested with Kubernetes 1.32 to 1.35:
    # https://docs.cilium.io/en/v1.19/network/kubernetes/compatibility/
    cilium = {
      version = "1.19.5"
      source  = "https://github.com/cilium/cilium-cli/releases/download/v0.19.5/cilium-linux-${var.architecture}.tar.gz"
    }
  }
  pod_network     = local.pod_networks[var.pod_network.name]
  network_version = coalesce(var.pod_network.version, local.pod_network.version)
  network_source  = replace(local.pod_network.source, "%s", local.network_version)

  # This replaces the placeholder in userdata.sh, as JSON. The templates in userdata_templates/ read it by these keys.
  boot_settings = {
    cluster          = var.cluster
    region           = split(".", data.aws_region.current.endpoint)[1]
    prefix           = var.prefix
    kmsKey           = var.kms_key_arn == null ? "" : var.kms_key_arn
    release          = var.kubernetes_version
    endpoint         = "${local.api_host}:6443"
    certificateNames = var.certificate_names
    podCidr          = var.pod_cidr
    serviceCidr      = var.service_cidr
    network          = var.pod_network.name
    networkVersion   = local.network_version
    networkSource    = coalesce(var.pod_network.source, local.network_source)
    networkSha256    = var.pod_network.sha256
    wheel            = var.joinery.wheel
    wheelSha256      = var.joinery.sha256
    wheelInS3        = var.joinery.wheel_in_s3
    settings         = var.joinery.settings
    manifests        = var.joinery.manifests
    beforeSetup      = var.scripts.before_setup
    afterInit        = var.scripts.after_init
  }
  # Only the instance with `first` may create the cluster.
  userdata = [for index in range(var.machines) : base64gzip(replace(
    file("${path.module}/userdata.sh"), "@JOINERY_MACHINE@", jsonencode(merge(local.boot_settings, { first = index == 0 })),
  ))]
}

resource "aws_instance" "this" {
  # checkov:skip=CKV_AWS_126: detailed monitoring costs extra and nothing here reads it
  count = var.machines

  ami                     = var.image_id == null ? nonsensitive(data.aws_ssm_parameter.image[0].value) : var.image_id
  instance_type           = var.instance_type
  availability_zone       = length(var.zones) == 0 ? null : element(var.zones, count.index)
  subnet_id               = element(var.subnet_ids, count.index)
  private_ip              = local.fixed_private_ip
  vpc_security_group_ids  = var.security_group_ids
  iam_instance_profile    = var.instance_profile
  key_name                = var.key_name
  user_data_base64        = local.userdata[count.index]
  disable_api_termination = var.termination_protection
  ebs_optimized           = true

  # Pods are one network hop further away, so with a hop limit of 1 they cannot use this instance's IAM role.
  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
    instance_metadata_tags      = "disabled"
  }

  # The tags are set here, because volume_tags would also remove the tags that the EBS CSI driver puts on pods' volumes.
  root_block_device {
    volume_size = var.volume_gib
    volume_type = "gp3"
    encrypted   = true
    tags        = merge(local.tags, { Name = "${var.cluster}-control-plane-${count.index}" })
  }

  tags = merge(local.tags, { Name = "${var.cluster}-control-plane-${count.index}" })

  lifecycle {
    # The AMI and userData matter only at the first boot, so a newer image or module must not replace or stop the
    # control plane. Adding a zone must not move an instance either.
    ignore_changes = [ami, user_data_base64, availability_zone, subnet_id]

    # ignore_changes would otherwise hide that the instance's zone or subnet was removed from the list.
    postcondition {
      condition     = length(var.zones) == 0 ? contains(var.subnet_ids, self.subnet_id) : contains(var.zones, self.availability_zone)
      error_message = "The zone or subnet of control plane instance ${count.index} is no longer listed. List it again, or replace the instance with -replace, which deletes its disk."
    }

    # 21848 is the length of 16384 bytes in base64.
    precondition {
      condition     = length(local.userdata[count.index]) <= 21848
      error_message = "The control plane's userData exceeds EC2's limit of 16384 bytes. Shorten scripts, joinery.settings, the first NodePool or certificate_names."
    }
  }
}

# The instances ignore changes to their userData, so a change of the settings would not appear in a plan. This resource
# has no effect, except that the plan then shows this warning.
resource "terraform_data" "settings_of_future_machines" {
  input = <<-EOT
    # A CHANGE OF THESE SETTINGS DOES NOT REACH A RUNNING DAEMON, not even a lower maxPricePerHour.
    # Make it in joinery/agent.yaml too, and run this command, which also writes that file if you lack it:
    #   joinery install ubuntu@CONTROL-PLANE
    ${var.joinery.settings}
  EOT
}

# This is only a warning, because such a cluster still survives the loss of one instance, and some regions have only two
# zones.
check "etcd_survives_a_zone" {
  assert {
    condition     = length(distinct(aws_instance.this[*].availability_zone)) == var.machines
    error_message = "One zone holds the majority of etcd's members, so an outage of that zone stops the control plane. List three zones. Existing instances stay in their zones until you replace them; see docs/start/terraform.md."
  }
}

resource "aws_lb" "api" {
  # checkov:skip=CKV_AWS_91: a network load balancer logs TLS listeners only, and this one passes TCP on
  # checkov:skip=CKV_AWS_150: termination_protection decides; the example to try has it off
  count = local.has_load_balancer ? 1 : 0

  name               = local.load_balancer_name
  internal           = true
  load_balancer_type = "network"
  subnets            = var.subnet_ids
  security_groups    = var.security_group_ids

  enable_cross_zone_load_balancing = true
  enable_deletion_protection       = var.termination_protection

  tags = local.tags
}

# Targets are IP addresses, and client IPs are not preserved. Otherwise an instance would get no response when the load
# balancer routes its request back to itself.
resource "aws_lb_target_group" "api" {
  count = local.has_load_balancer ? 1 : 0

  name               = local.load_balancer_name
  vpc_id             = var.vpc_id
  port               = 6443
  protocol           = "TCP"
  target_type        = "ip"
  preserve_client_ip = "false"

  health_check {
    protocol = "HTTPS"
    path     = "/readyz"
    matcher  = "200-399"
    interval = 10
  }

  tags = local.tags
}

resource "aws_lb_listener" "api" {
  count = local.has_load_balancer ? 1 : 0

  load_balancer_arn = aws_lb.api[0].arn
  port              = 6443
  protocol          = "TCP"

  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.api[0].arn
  }

  tags = local.tags
}

resource "aws_lb_target_group_attachment" "api" {
  count = local.has_load_balancer ? var.machines : 0

  target_group_arn = aws_lb_target_group.api[0].arn
  target_id        = aws_instance.this[count.index].private_ip
  port             = 6443
}
