variable "cluster" {
  description = "Cluster name. Used as the value of the joinery.sh/cluster tag, and in SSM parameter names."
  type        = string

  validation {
    condition     = can(regex("^[A-Za-z0-9][A-Za-z0-9._-]{0,39}$", var.cluster))
    error_message = "cluster must be 1 to 40 letters, digits, dots and dashes, beginning with a letter or digit."
  }
}

variable "prefix" {
  description = "Path prefix of the SSM parameters, without a trailing slash, from the ssm module."
  type        = string

  validation {
    condition     = can(regex("^/[A-Za-z0-9._/-]+[A-Za-z0-9._-]$", var.prefix)) && !startswith(var.prefix, "/aws")
    error_message = "prefix must be a path such as /joinery/team, without a trailing slash."
  }
}

variable "discovery_tag" {
  description = "Value of karpenter.sh/discovery on the subnets and security groups that Joinery may launch into."
  type        = string
}

variable "kms_key_arn" {
  description = "ARN of the KMS key that encrypts the bootstrap token. If null, the account's default key for Parameter Store, which needs no permission."
  type        = string
  default     = null
}

variable "use_kms_key" {
  description = "Whether kms_key_arn is set. This is a separate variable because a new key's ARN is unknown at plan time."
  type        = bool
  default     = false
}

variable "queue_arn" {
  description = "ARN of the SQS queue for interruption notices, or null for none."
  type        = string
  default     = null
}

variable "use_queue" {
  description = "Whether queue_arn is set."
  type        = bool
  default     = false
}

variable "pull_from_ecr" {
  description = "Whether nodes may pull images from ECR."
  type        = bool
  default     = true
}

variable "session_manager" {
  description = "Whether users may open a shell on the instances with Session Manager instead of SSH."
  type        = bool
  default     = false
}

variable "disk_kms_key_arns" {
  description = "ARNs of the customer managed KMS keys that encrypt the volumes of Joinery's instances. Include the keys named in EC2NodeClasses, and the account's default EBS key if it is customer managed."
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for arn in var.disk_kms_key_arns : can(regex("^arn:[a-z-]+:kms:[a-z0-9-]+:[0-9]{12}:key/", arn))])
    error_message = "disk_kms_key_arns must be key ARNs. IAM policies cannot match a key by its alias or ID."
  }
}

variable "target_group_arns" {
  description = "ARNs of the target groups that EC2NodeClasses name in joinery.sh/target-groups. Joinery may register and deregister targets only in these groups."
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for arn in var.target_group_arns : can(regex("^arn:[a-z-]+:elasticloadbalancing:[a-z0-9-]+:[0-9]{12}:targetgroup/[A-Za-z0-9-]+/[0-9a-f]+$", arn))])
    error_message = "target_group_arns must be ARNs of target groups."
  }
}

variable "additional_policy_arns" {
  description = "ARNs of additional policies, by name, to attach to all three roles. Pods on the host network also get these permissions."
  type        = map(string)
  default     = {}
}

variable "permissions_boundary" {
  description = "ARN of a permissions boundary for the roles."
  type        = string
  default     = null
}

variable "create_spot_role" {
  description = "Whether to create the service-linked role for EC2 Spot. An account needs it only once, and the apply fails if the role already exists."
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
