variable "cluster" {
  description = "The cluster's name: value of the tag joinery.sh/cluster and part of the bucket's name."
  type        = string
}

variable "file" {
  description = "Path of the wheel on the machine that runs Terraform."
  type        = string

  validation {
    condition     = can(regex("^joinery_agent-[A-Za-z0-9.]+-py3-none-any\\.whl$", basename(var.file))) && try(fileexists(var.file), false)
    error_message = "The local wheel must be an existing file named joinery_agent-VERSION-py3-none-any.whl. To build it: make wheel"
  }
}

variable "role" {
  description = "Name of the control plane's role, which gets the right to read the wheel."
  type        = string
}

variable "tags" {
  description = "Tags for the bucket."
  type        = map(string)
  default     = {}
}
