# A small cluster for trying Joinery, in a new VPC: one control-plane instance and one fixed worker (a permanent node).
# Joinery launches more nodes when pods need them.
#
#   terraform init
#   terraform apply -var local_wheel=../../../dist/joinery_agent-0.14.0-py3-none-any.whl

terraform {
  required_version = ">= 1.9.0, < 2.0.0"

  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = "= 6.46.0"
    }
  }
}

provider "aws" {
  region = var.region
}

variable "region" {
  description = "AWS region."
  type        = string
  default     = "ap-northeast-2"
}

variable "zone" {
  description = "Availability Zone of the instances. If null, the region's first zone, which some accounts cannot use."
  type        = string
  default     = null
}

variable "wheel" {
  description = "Alternative to local_wheel: an https:// URL of Joinery's wheel, or its path in the control plane's AMI."
  type        = string
  default     = null

  validation {
    condition     = var.wheel != null || var.local_wheel != ""
    error_message = "Set local_wheel to the file that `make wheel` builds, or wheel to its URL."
  }
}

variable "local_wheel" {
  description = "Local path of Joinery's wheel (Python package). Terraform uploads it to a private S3 bucket."
  type        = string
  default     = ""
}

variable "apply_pool" {
  description = "Whether to apply the first NodePool automatically when the cluster is created."
  type        = bool
  default     = true
}

variable "control_plane_type" {
  description = "Instance type of the control plane. An account on AWS's Free plan needs m7i-flex.large."
  type        = string
  default     = "t3.medium"
}

module "cluster" {
  source = "../../modules/cluster"

  cluster            = "minimal"
  kubernetes_version = "1.35.3"

  network       = { zones = [coalesce(var.zone, "${var.region}a")] }
  control_plane = { instance_type = var.control_plane_type, termination_protection = false }
  base_workers  = { worker = { instance_type = "t3.small" } }

  joinery = {
    local_wheel = var.local_wheel
    wheel       = var.wheel
    settings    = { maxNodes = 5 }
    # With wheel = "", Joinery is not installed, so there are no CRDs for the NodePool.
    apply_pool = var.apply_pool && var.wheel != ""
  }

  # Session Manager instead of SSH: aws ssm start-session --target INSTANCE
  access = { session_manager = true }
}

output "agent_yaml" {
  description = "Contents of /etc/joinery/agent.yaml, Joinery's settings."
  value       = module.cluster.agent_yaml
}

output "manifests_yaml" {
  description = "EC2NodeClass and NodePool: terraform output -raw manifests_yaml | kubectl apply -f -"
  value       = module.cluster.manifests_yaml
}

output "endpoint" {
  description = "host:port of the API server, inside the VPC."
  value       = module.cluster.endpoint
}

output "control_plane_instance_ids" {
  description = "IDs of the control plane instances."
  value       = module.cluster.control_plane_instance_ids
}
