variable "region" {
  description = "AWS region."
  type        = string
}

variable "cluster" {
  description = "The cluster's name."
  type        = string
}

variable "kubernetes_version" {
  description = "Kubernetes version with which the cluster is created."
  type        = string
}

variable "zones" {
  description = "Availability Zones."
  type        = list(string)
}

variable "control_plane_machines" {
  description = "Number of control plane instances: 1 or 3."
  type        = number
  default     = 3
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
}

variable "wheel" {
  description = "Location of Joinery's wheel: an https:// URL, or a path in the control plane's AMI."
  type        = string
}

variable "wheel_sha256" {
  description = "SHA-256 checksum of the wheel."
  type        = string
}

variable "termination_protection" {
  description = "Whether the control plane is protected from termination. Set it to false and apply before you replace an instance or destroy the cluster."
  type        = bool
  default     = true
}
