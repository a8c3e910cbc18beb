variable "cluster" {
  description = "Cluster name. Used as the value of the joinery.sh/cluster tag, and in SSM parameter names."
  type        = string

  validation {
    condition     = can(regex("^[A-Za-z0-9][A-Za-z0-9._-]{0,39}$", var.cluster))
    error_message = "cluster must be 1 to 40 letters, digits, dots and dashes, beginning with a letter or digit."
  }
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
