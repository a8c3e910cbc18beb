# A complete kubeadm cluster with Joinery. This module only connects the others: the network, the parameters for
# joining, IAM roles, the control plane and the fixed workers (permanent nodes that belong to no NodePool).
#
# The instances that Joinery launches later are not in Terraform's state, and nothing here changes them.

# The region's name is parsed from `endpoint` (ec2.REGION.amazonaws.com), which works with both provider versions:
# version 5 lacks the attribute `region`, and version 6 deprecates `name`.
data "aws_region" "current" {}

locals {
  # A single control-plane instance is the API endpoint, so it needs a fixed address. Three get a load balancer instead.
  control_plane_address = var.control_plane.private_ip != null ? var.control_plane.private_ip : module.network.first_address
  private_ip            = var.control_plane.machines == 1 ? local.control_plane_address : null
  uploads_wheel         = var.joinery.local_wheel != ""
}

module "network" {
  source = "../network"

  cluster       = var.cluster
  vpc_id        = var.network.vpc_id
  subnet_ids    = var.network.subnet_ids
  tag_subnets   = var.network.tag_subnets
  cidr          = var.network.cidr
  zones         = var.network.zones
  nat_per_zone  = var.network.nat_per_zone
  s3_endpoint   = var.network.s3_endpoint
  api_cidrs     = var.network.api_cidrs
  discovery_tag = var.network.discovery_tag
  pod_network   = var.pod_network.name
  tags          = var.tags

  defaults_version = module.ssm.defaults_version
}

module "ssm" {
  source = "../ssm"

  cluster        = var.cluster
  create_kms_key = var.create_kms_key
  tags           = var.tags
}

module "interruption" {
  source = "../interruption"
  count  = var.interruption_queue ? 1 : 0

  cluster = var.cluster
  tags    = var.tags
}

module "iam" {
  source = "../iam"

  cluster                = var.cluster
  prefix                 = module.ssm.prefix
  discovery_tag          = module.network.discovery_tag
  kms_key_arn            = module.ssm.kms_key_arn
  use_kms_key            = var.create_kms_key
  queue_arn              = one(module.interruption[*].queue_arn)
  use_queue              = var.interruption_queue
  pull_from_ecr          = var.access.pull_from_ecr
  session_manager        = var.access.session_manager
  disk_kms_key_arns      = var.access.disk_kms_key_arns
  target_group_arns      = var.access.target_group_arns
  additional_policy_arns = var.access.additional_policy_arns
  permissions_boundary   = var.access.permissions_boundary
  create_spot_role       = var.access.create_spot_role
  tags                   = var.tags
}

# Uploads a local build of Joinery (a Python wheel) to S3, from where the control plane installs it.
module "wheel" {
  source = "../wheel"
  count  = local.uploads_wheel ? 1 : 0

  cluster = var.cluster
  file    = var.joinery.local_wheel
  role    = module.iam.roles["control-plane"]
  tags    = var.tags
}

# Joinery's settings, and the first NodePool and EC2NodeClass, as text for the control plane's userData.
module "manifests" {
  source = "../manifests"

  cluster            = var.cluster
  region             = split(".", data.aws_region.current.endpoint)[1]
  prefix             = module.ssm.prefix
  kms_key_arn        = module.ssm.kms_key_arn
  interruption_queue = one(module.interruption[*].queue_name)
  discovery_tag      = module.network.discovery_tag
  instance_profile   = module.iam.instance_profiles["node"]
  settings           = var.joinery.settings
  pool               = var.joinery.pool
  defaults_version   = module.ssm.defaults_version
}

module "control_plane" {
  source = "../control-plane"

  cluster                = var.cluster
  vpc_id                 = module.network.vpc_id
  subnet_ids             = module.network.subnet_ids
  zones                  = module.network.zones
  security_group_ids     = [module.network.control_plane_security_group_id]
  instance_profile       = module.iam.instance_profiles["control-plane"]
  prefix                 = module.ssm.prefix
  kms_key_arn            = module.ssm.kms_key_arn
  kubernetes_version     = var.kubernetes_version
  machines               = var.control_plane.machines
  instance_type          = var.control_plane.instance_type
  volume_gib             = var.control_plane.volume_gib
  private_ip             = local.private_ip
  certificate_names      = var.control_plane.certificate_names
  pod_cidr               = var.control_plane.pod_cidr
  service_cidr           = var.control_plane.service_cidr
  termination_protection = var.control_plane.termination_protection
  pod_network            = var.pod_network
  architecture           = var.image.architecture
  image_id               = var.image.id
  key_name               = var.image.key_name
  scripts                = var.scripts
  tags                   = var.tags

  joinery = {
    wheel       = local.uploads_wheel ? module.wheel[0].url : var.joinery.wheel
    sha256      = local.uploads_wheel ? coalesce(var.joinery.sha256, module.wheel[0].sha256) : var.joinery.sha256
    wheel_in_s3 = local.uploads_wheel
    settings    = module.manifests.agent_yaml
    manifests   = var.joinery.apply_pool ? module.manifests.manifests_yaml : ""
  }
}

module "base_workers" {
  source = "../base-workers"

  cluster            = var.cluster
  groups             = var.base_workers
  subnet_ids         = module.network.subnet_ids
  zones              = module.network.zones
  security_group_ids = [module.network.nodes_security_group_id]
  instance_profile   = module.iam.instance_profiles["base"]
  facts_parameter    = module.ssm.facts_parameter
  before_setup       = var.scripts.before_setup
  architecture       = var.image.architecture
  image_id           = var.image.id
  key_name           = var.image.key_name
  tags               = var.tags
}

# Joinery keeps an EBS volume with data after its instance is terminated. Terraform does not own such a volume, so it
# only warns about the cost. Checks run during plan and apply, but not during destroy.
data "aws_ebs_volumes" "left" {
  tags = { "joinery.sh/cluster" = var.cluster, "joinery.sh/managed" = "true" }

  filter {
    name   = "status"
    values = ["available"]
  }
}

check "no_disk_is_left" {
  assert {
    condition     = length(data.aws_ebs_volumes.left.ids) == 0
    error_message = "These EBS volumes remain from Joinery's terminated instances and may contain data: ${join(", ", data.aws_ebs_volumes.left.ids)}. Each GiB costs about $0.08 a month, even after terraform destroy. To read or delete them, see docs/operate/disks.md."
  }
}
