variable "cluster" {
  description = "Cluster name. Used as the value of the joinery.sh/cluster tag, and in the bucket name."
  type        = string
}

variable "file" {
  description = "Local path of Joinery's wheel (Python package)."
  type        = string

  validation {
    condition     = can(regex("^joinery_agent-[A-Za-z0-9.]+-py3-none-any\\.whl$", basename(var.file))) && try(fileexists(var.file), false)
    error_message = "The local wheel must be an existing file named joinery_agent-VERSION-py3-none-any.whl. To build it: make wheel"
  }
}

variable "role" {
  description = "Name of the control plane's IAM role, which gets permission to read the wheel."
  type        = string
}

variable "tags" {
  description = "Tags for the bucket."
  type        = map(string)
  default     = {}
}
