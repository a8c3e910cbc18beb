variable "cluster" {
  description = "Cluster name. Used as the value of the joinery.sh/cluster tag, and in SSM parameter names."
  type        = string

  validation {
    condition     = can(regex("^[A-Za-z0-9][A-Za-z0-9._-]{0,39}$", var.cluster))
    error_message = "cluster must be 1 to 40 letters, digits, dots and dashes, beginning with a letter or digit."
  }
}

variable "instance_profile" {
  description = "Name of the instance profile, from the iam module."
  type        = string
}

variable "security_group_ids" {
  description = "IDs of the instances' security groups."
  type        = list(string)
}

variable "prefix" {
  description = "Path prefix of the SSM parameters, from the ssm module."
  type        = string
}

variable "architecture" {
  description = "CPU architecture: amd64 or arm64. It must match the instance types."
  type        = string
  default     = "amd64"

  validation {
    condition     = contains(["amd64", "arm64"], var.architecture)
    error_message = "architecture must be amd64 or arm64."
  }
}

variable "image_id" {
  description = "ID of an Ubuntu 24.04 or 22.04 AMI. If null, Canonical's latest 24.04 AMI. A newer AMI never replaces existing instances."
  type        = string
  default     = null

  validation {
    condition     = var.image_id == null || can(regex("^ami-[0-9a-f]{8,17}$", var.image_id))
    error_message = "image_id must be an AMI ID, such as ami-0123456789abcdef0."
  }
}

variable "key_name" {
  description = "Name of an EC2 key pair for SSH; null for none."
  type        = string
  default     = null
}

variable "zones" {
  description = "Availability Zone of each subnet in subnet_ids. Optional. It lets a plan detect that an instance's subnet would be removed, even before the new subnets have IDs."
  type        = list(string)
  default     = []
}

variable "subnet_ids" {
  description = "Subnets for the instances, assigned in round-robin order."
  type        = list(string)

  validation {
    condition     = length(var.subnet_ids) > 0
    error_message = "subnet_ids must name at least one subnet."
  }
}

variable "machines" {
  description = "Number of control plane instances: 1, or 3 behind a Network Load Balancer. Choose before you create the cluster, because you cannot add the load balancer later."
  type        = number
  default     = 1

  validation {
    condition     = contains([1, 3], var.machines)
    error_message = "machines must be 1 or 3, because etcd with two members tolerates no failure."
  }
}

variable "vpc_id" {
  description = "ID of the VPC. Used for the load balancer of a three-instance control plane."
  type        = string
}

variable "private_ip" {
  description = "Private IP address of a single control plane instance. It must be unused in the first subnet. It is the API endpoint, so a replacement instance reuses it. Null for three instances."
  type        = string
  default     = null

  validation {
    condition     = (var.machines == 1) == (var.private_ip != null)
    error_message = "private_ip is required for one instance, and must be null for three, which use a load balancer. In an existing VPC, choose an unused address in the first subnet."
  }

  validation {
    condition     = var.private_ip == null || can(cidrnetmask("${var.private_ip}/32"))
    error_message = "private_ip must be an IPv4 address, such as 10.42.32.10."
  }
}

variable "instance_type" {
  description = "Instance type of the control plane."
  type        = string
  default     = "t3.xlarge"
}

variable "volume_gib" {
  description = "Size of each root volume, in GiB. etcd stores its data there."
  type        = number
  default     = 40

  validation {
    condition     = var.volume_gib >= 20
    error_message = "volume_gib must be at least 20."
  }
}

variable "kubernetes_version" {
  description = "Kubernetes version that a new control plane instance installs, such as 1.35.3. Keep it equal to the cluster's version. Changing it does not upgrade the cluster; use kubeadm for that."
  type        = string

  validation {
    condition     = can(regex("^1\\.(3[1-9]|[4-9][0-9])\\.[0-9]+$", var.kubernetes_version))
    error_message = "kubernetes_version must be a full version without a leading v, such as 1.35.3, and 1.31 or newer."
  }
}

variable "pod_cidr" {
  description = "CIDR range for pod IP addresses."
  type        = string
  default     = "10.244.0.0/16"

  validation {
    condition     = can(cidrnetmask(var.pod_cidr))
    error_message = "pod_cidr must be an IPv4 range, such as 10.244.0.0/16."
  }
}

variable "service_cidr" {
  description = "CIDR range for Service IP addresses."
  type        = string
  default     = "10.96.0.0/12"

  validation {
    condition     = can(cidrnetmask(var.service_cidr))
    error_message = "service_cidr must be an IPv4 range, such as 10.96.0.0/12."
  }
}

variable "certificate_names" {
  description = "Additional DNS names and IP addresses for the API server's certificate."
  type        = list(string)
  default     = []
}

# All three CNI plugins encapsulate by default (VXLAN, IP-in-IP, VXLAN), so EC2's source/destination check stays on. Do
# not use modes that route pod addresses directly: Flannel's host-gw, Calico's CrossSubnet or Cilium's native routing.
# They need the check off on every node, but a launch template has no such field, so Joinery's nodes would drop that
# traffic.
variable "pod_network" {
  description = "The pod network. name: flannel, calico or cilium. Set version, source (a URL, or a path on the instance) and sha256 to override the defaults."
  type = object({
    name    = optional(string, "flannel")
    version = optional(string)
    source  = optional(string)
    sha256  = optional(string, "")
  })
  default = {}

  validation {
    condition     = contains(["flannel", "calico", "cilium"], var.pod_network.name)
    error_message = "pod_network.name must be flannel, calico or cilium."
  }

  validation {
    condition     = can(regex("^([0-9a-f]{64})?$", var.pod_network.sha256))
    error_message = "pod_network.sha256 must be 64 hexadecimal digits, or empty to skip the check."
  }

  validation {
    condition     = can(regex("^(https://|/)", coalesce(var.pod_network.source, "/")))
    error_message = "pod_network.source must begin with https://, or be a path in the AMI."
  }
}

variable "joinery" {
  description = "How to install Joinery. wheel: an https:// URL or a path in the AMI; if empty, Joinery is not installed. sha256: the wheel's checksum. wheel_in_s3: true if the URL is a private S3 object in this region that the instances' role may read. settings: the contents of agent.yaml. manifests: YAML that is applied once, when the cluster is created."
  type = object({
    wheel       = optional(string, "")
    sha256      = optional(string, "")
    wheel_in_s3 = optional(bool, false)
    settings    = optional(string, "")
    manifests   = optional(string, "")
  })
  default = {}

  validation {
    condition     = can(regex("^((https://|/)[^ ?]*/?joinery_agent-[^/ ?]+\\.whl(\\?[^ ]*)?)?$", var.joinery.wheel))
    error_message = "joinery.wheel must be empty, or the https:// URL or path of joinery_agent-VERSION-py3-none-any.whl. The URL may be presigned."
  }

  validation {
    condition     = can(regex("^([0-9a-f]{64})?$", var.joinery.sha256))
    error_message = "joinery.sha256 must be 64 hexadecimal digits, or empty to skip the check."
  }

  validation {
    condition     = var.joinery.wheel == "" || var.joinery.settings != ""
    error_message = "joinery.wheel requires joinery.settings. Use the agent_yaml output of the manifests module."
  }

  validation {
    condition     = !can(regex("(webhook|heartbeat)Url", var.joinery.settings))
    error_message = "webhookUrl and heartbeatUrl are secrets, and would be exposed in the plan, the state and userData. Remove them from joinery.settings, which does not affect running instances. Set them in /etc/joinery/agent.yaml on the control plane instead."
  }
}

variable "kms_key_arn" {
  description = "ARN of the KMS key that encrypts the secret with which additional control plane instances join. If null, the account's default key for Parameter Store."
  type        = string
  default     = null
}

variable "termination_protection" {
  description = "Whether the instances are protected from termination, and the load balancer from deletion."
  type        = bool
  default     = true
}

variable "tags" {
  description = "Tags for all resources that this module creates."
  type        = map(string)
  default     = {}

  validation {
    condition     = alltrue([for key in keys(var.tags) : !startswith(key, "joinery.sh/")])
    error_message = "tags must not begin with joinery.sh/. That prefix is reserved, because Joinery trusts those tags when it admits a node."
  }
}

variable "scripts" {
  description = "Bash scripts that run once as root, and print to the EC2 console. before_setup runs first on each instance. after_init runs last on the instance that creates the cluster. Do not include secrets, because the scripts are part of the userData."
  type = object({
    before_setup = optional(string, "")
    after_init   = optional(string, "")
  })
  default = {}
}
