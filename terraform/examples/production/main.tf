# A team's production cluster; terraform.tfvars has its values. Terraform manages the control plane and the fixed
# workers (permanent nodes). Joinery launches additional nodes from the NodePool worker-scalable.

module "cluster" {
  source = "../../modules/cluster"

  cluster            = var.cluster
  kubernetes_version = var.kubernetes_version

  network = {
    zones        = var.zones
    nat_per_zone = true
  }

  control_plane = {
    machines               = var.control_plane_machines
    instance_type          = "t3.xlarge"
    termination_protection = var.termination_protection
  }

  base_workers = var.base_workers

  joinery = {
    wheel  = var.wheel
    sha256 = var.wheel_sha256
    # These are read only at the first boot. docs/start/terraform.md says how to change them later.
    settings = {
      maxNodes        = 20
      maxPricePerHour = 5
    }
    pool = {
      name   = "worker-scalable"
      zones  = var.zones
      labels = { role = "worker" }
      taints = ["workload=ai:NoSchedule"]
    }
  }

  create_kms_key     = true
  interruption_queue = true

  access = { session_manager = true }

  tags = { Team = var.cluster }
}
