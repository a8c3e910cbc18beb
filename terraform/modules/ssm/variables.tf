variable "cluster" {
  description = "Cluster name. Used as the value of the joinery.sh/cluster tag, and in SSM parameter names."
  type        = string

  validation {
    condition     = can(regex("^[A-Za-z0-9][A-Za-z0-9._-]{0,39}$", var.cluster))
    error_message = "cluster must be 1 to 40 letters, digits, dots and dashes, beginning with a letter or digit."
  }
}

variable "prefix" {
  description = "Path prefix of the SSM parameters. If null, /joinery/<cluster>, which is also the default of Joinery's ssmPrefix setting."
  type        = string
  default     = null

  validation {
    condition     = var.prefix == null || can(regex("^/[A-Za-z0-9._/-]+[A-Za-z0-9._-]$", var.prefix))
    error_message = "prefix must be a path such as /joinery/team, without a trailing slash."
  }
}

variable "create_kms_key" {
  description = "Whether to create a dedicated KMS key that encrypts the bootstrap token. If false, the account's default key for Parameter Store is used, which is free."
  type        = bool
  default     = false
}

variable "kms_key_arn" {
  description = "ARN of an existing KMS key to encrypt the bootstrap token."
  type        = string
  default     = null

  validation {
    condition     = var.kms_key_arn == null || !var.create_kms_key
    error_message = "Set either kms_key_arn or create_kms_key, not both."
  }

  validation {
    condition     = var.kms_key_arn == null || can(regex("^arn:[a-z-]+:kms:", var.kms_key_arn))
    error_message = "kms_key_arn must be a KMS ARN."
  }
}

variable "tags" {
  description = "Tags for all resources that this module creates. The SSM parameter control-plane/state keeps the tags that it was created with."
  type        = map(string)
  default     = {}

  validation {
    condition     = alltrue([for key in keys(var.tags) : !startswith(key, "joinery.sh/")])
    error_message = "tags must not begin with joinery.sh/. That prefix is reserved, because Joinery trusts those tags when it admits a node."
  }
}
