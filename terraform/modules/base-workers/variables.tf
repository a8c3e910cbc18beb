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
  description = "Subnets for the instances. A group that does not set subnet is spread over all of them."
  type        = list(string)

  validation {
    condition     = length(var.subnet_ids) > 0
    error_message = "subnet_ids must name at least one subnet."
  }
}

variable "facts_parameter" {
  description = "Name of the SSM parameter with the public information that nodes need to join, from the ssm module."
  type        = string
}

variable "groups" {
  description = "Groups of fixed workers (nodes that Joinery does not launch), by name. machines: number of instances. taints: such as domain=auth:NoSchedule. volume_gib: root volume size. subnet: an index into subnet_ids, to keep the group in one zone. Changes to labels, taints and subnet apply only to new instances."
  type = map(object({
    instance_type = string
    machines      = optional(number, 1)
    labels        = optional(map(string), {})
    taints        = optional(list(string), [])
    volume_gib    = optional(number, 40)
    subnet        = optional(number)
  }))
  default = {}

  validation {
    condition     = alltrue([for name in keys(var.groups) : can(regex("^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?$", name))])
    error_message = "Group names must have at most 32 lowercase letters, digits and dashes."
  }

  validation {
    condition     = alltrue([for group in values(var.groups) : group.machines >= 0 && group.machines <= 100 && floor(group.machines) == group.machines])
    error_message = "machines of a group must be a whole number from 0 to 100."
  }

  validation {
    condition     = alltrue([for group in values(var.groups) : group.volume_gib >= 20])
    error_message = "volume_gib of a group must be at least 20."
  }

  validation {
    condition = alltrue(flatten([for group in values(var.groups) : [
      for taint in group.taints : can(regex("^[A-Za-z0-9./_-]+(=[A-Za-z0-9._-]*)?:(NoSchedule|PreferNoSchedule|NoExecute)$", taint))
    ]]))
    error_message = "taints must be key=value:effect or key:effect, with the effect NoSchedule, PreferNoSchedule or NoExecute."
  }

  validation {
    condition = alltrue(flatten([for group in values(var.groups) : [
      for key, value in group.labels : can(regex("^[A-Za-z0-9./_-]+$", key)) && can(regex("^([A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)?$", value))
    ]]))
    error_message = "labels must be valid Kubernetes label keys and values."
  }

  # The kubelet's own rule: in Kubernetes' label domains, a node may set only node.kubernetes.io and
  # kubelet.kubernetes.io.
  validation {
    condition = alltrue(flatten([for group in values(var.groups) : [
      for key in keys(group.labels) : !can(regex("(^|\\.)(kubernetes|k8s)\\.io/", key)) || can(regex("(^|\\.)(node|kubelet)\\.kubernetes\\.io/", key))
    ]]))
    error_message = "labels must not use the kubernetes.io or k8s.io domains, such as node-role.kubernetes.io/worker, because a kubelet with such a label does not start. Add them with kubectl label instead."
  }
}

variable "termination_protection" {
  description = "Whether the instances are protected from termination."
  type        = bool
  default     = false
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

variable "before_setup" {
  description = "A bash script that runs once as root on each instance, before the rest of the setup. Its output goes to the EC2 console. Do not include secrets, because the script is part of the userData."
  type        = string
  default     = ""
}
