variable "cluster" {
  description = "Cluster name. Used as the value of the joinery.sh/cluster tag, and in SSM parameter names."
  type        = string

  validation {
    condition     = can(regex("^[A-Za-z0-9][A-Za-z0-9._-]{0,39}$", var.cluster))
    error_message = "cluster must be 1 to 40 letters, digits, dots and dashes, beginning with a letter or digit."
  }
}

variable "kubernetes_version" {
  description = "Kubernetes version that a new control plane instance installs, such as 1.35.3. Keep it equal to the cluster's version."
  type        = string
}

variable "network" {
  description = "Either vpc_id and subnet_ids of an existing VPC, or cidr and zones of a new one. api_cidrs lists who may reach the API server. See the network module."
  type = object({
    vpc_id        = optional(string)
    subnet_ids    = optional(list(string), [])
    tag_subnets   = optional(bool, true)
    cidr          = optional(string, "10.42.0.0/16")
    zones         = optional(list(string), [])
    nat_per_zone  = optional(bool, false)
    s3_endpoint   = optional(bool)
    api_cidrs     = optional(list(string), [])
    discovery_tag = optional(string)
  })
}

variable "control_plane" {
  description = "Instance count, instance type and addresses of the control plane. See the control-plane module."
  type = object({
    machines               = optional(number, 1)
    instance_type          = optional(string, "t3.xlarge")
    volume_gib             = optional(number, 40)
    private_ip             = optional(string)
    certificate_names      = optional(list(string), [])
    pod_cidr               = optional(string, "10.244.0.0/16")
    service_cidr           = optional(string, "10.96.0.0/12")
    termination_protection = optional(bool, true)
  })
  default = {}
}

variable "pod_network" {
  description = "The pod network: flannel, calico or cilium. Set version, source and sha256 to override the defaults. See the control-plane module."
  type = object({
    name    = optional(string, "flannel")
    version = optional(string)
    source  = optional(string)
    sha256  = optional(string, "")
  })
  default = {}
}

variable "base_workers" {
  description = "Groups of fixed workers (nodes that Joinery does not launch), by name. See the base-workers module."
  type = map(object({
    instance_type = string
    machines      = optional(number, 1)
    labels        = optional(map(string), {})
    taints        = optional(list(string), [])
    volume_gib    = optional(number, 40)
    subnet        = optional(number)
  }))
  default = {}
}

variable "joinery" {
  description = "How to install Joinery. local_wheel: a file that Terraform uploads. wheel: alternatively, a URL or a path in the AMI, with its sha256. settings: additional settings for agent.yaml. pool: the first NodePool. apply_pool: whether to apply that NodePool when the cluster is created. Changes to the wheel and the settings apply only to new instances. See the control-plane and manifests modules."
  type = object({
    wheel       = optional(string, "")
    sha256      = optional(string, "")
    settings    = optional(any, {})
    pool        = optional(any, {})
    local_wheel = optional(string, "")
    apply_pool  = optional(bool, false)
  })
  default = {}

  validation {
    condition     = var.joinery.wheel == "" || var.joinery.local_wheel == ""
    error_message = "Set either wheel or local_wheel, not both."
  }

  validation {
    condition     = !var.joinery.apply_pool || var.joinery.wheel != "" || var.joinery.local_wheel != ""
    error_message = "joinery.apply_pool needs wheel or local_wheel, because a cluster without Joinery has no NodePool CRD."
  }
}

variable "image" {
  description = "Architecture, AMI and SSH key pair of the control plane and the fixed workers."
  type = object({
    architecture = optional(string, "amd64")
    id           = optional(string)
    key_name     = optional(string)
  })
  default = {}
}

variable "create_kms_key" {
  description = "Whether to create a dedicated KMS key that encrypts the bootstrap token."
  type        = bool
  default     = false
}

variable "interruption_queue" {
  description = "Whether to create an SQS queue for interruption notices, and let Joinery read it. Without the queue, Joinery polls EC2 for spot interruptions every 30 seconds."
  type        = bool
  default     = false
}

variable "access" {
  description = "IAM permissions in addition to those that nodes need to join. See the iam module."
  type = object({
    pull_from_ecr          = optional(bool, true)
    session_manager        = optional(bool, false)
    disk_kms_key_arns      = optional(list(string), [])
    target_group_arns      = optional(list(string), [])
    additional_policy_arns = optional(map(string), {})
    permissions_boundary   = optional(string)
    create_spot_role       = optional(bool, false)
  })
  default = {}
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
  description = "Bash scripts that run once as root, and print to the EC2 console. before_setup runs first on each control plane instance and fixed worker. after_init runs last on the instance that creates the cluster. Do not include secrets, because the scripts are part of the userData."
  type = object({
    before_setup = optional(string, "")
    after_init   = optional(string, "")
  })
  default = {}
}
