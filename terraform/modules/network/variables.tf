variable "cluster" {
  description = "Cluster name. Used as the value of the joinery.sh/cluster tag, and in SSM parameter names."
  type        = string

  validation {
    condition     = can(regex("^[A-Za-z0-9][A-Za-z0-9._-]{0,39}$", var.cluster))
    error_message = "cluster must be 1 to 40 letters, digits, dots and dashes, beginning with a letter or digit."
  }
}

variable "vpc_id" {
  description = "ID of an existing VPC. If null, the module creates one."
  type        = string
  default     = null
}

variable "subnet_ids" {
  description = "One or more subnets of the existing VPC, for all instances. They need outbound internet access, such as through a NAT gateway."
  type        = list(string)
  default     = []

  validation {
    condition     = (var.vpc_id == null) == (length(var.subnet_ids) == 0)
    error_message = "Set both vpc_id and subnet_ids to use an existing VPC, or neither to create one."
  }
}

variable "tag_subnets" {
  description = "Whether to add the karpenter.sh/discovery tag to the existing subnets. Set it to false if you manage their tags elsewhere."
  type        = bool
  default     = true
}

variable "cidr" {
  description = "CIDR range of the new VPC."
  type        = string
  default     = "10.42.0.0/16"

  validation {
    condition     = can(cidrnetmask(var.cidr)) && try(tonumber(split("/", var.cidr)[1]) >= 16 && tonumber(split("/", var.cidr)[1]) <= 20, false)
    error_message = "cidr must be an IPv4 range of /16 to /20, such as 10.42.0.0/16."
  }
}

variable "zones" {
  description = "Availability Zones of the new VPC, such as [\"ap-northeast-2a\", \"ap-northeast-2c\"]. Add new zones at the end."
  type        = list(string)
  default     = []

  validation {
    condition     = var.vpc_id != null || (length(var.zones) >= 1 && length(var.zones) <= 4 && length(distinct(var.zones)) == length(var.zones))
    error_message = "zones must name one to four different Availability Zones for a new VPC."
  }
}

variable "nat_per_zone" {
  description = "Whether to create a NAT gateway in each zone. False costs less, but all zones then depend on the first zone's gateway."
  type        = bool
  default     = false
}

variable "s3_endpoint" {
  description = "Whether to create an S3 gateway endpoint in the new VPC. It is free, and lets ECR image layers bypass the NAT gateway. If null, defaults_version decides."
  type        = bool
  default     = null

  validation {
    condition     = var.s3_endpoint != true || var.vpc_id == null
    error_message = "s3_endpoint applies only to a VPC that this module creates. For an existing VPC, add the endpoint where you manage its route tables."
  }
}

variable "defaults_version" {
  description = "Version of the defaults, from the ssm module. With 4 or higher, a new VPC has an S3 endpoint."
  type        = number
  default     = 1
}

variable "api_cidrs" {
  description = "CIDR ranges that may reach the API server on port 6443, in addition to the nodes."
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for cidr in var.api_cidrs : can(cidrnetmask(cidr))])
    error_message = "api_cidrs must be IPv4 ranges, such as 203.0.113.0/24."
  }

  validation {
    condition     = !contains(var.api_cidrs, "0.0.0.0/0")
    error_message = "api_cidrs must not allow the whole internet. List the ranges that your users connect from."
  }
}

variable "pod_network" {
  description = "The pod network: flannel, calico or cilium. It determines which ports are open between the workers and the control plane."
  type        = string
  default     = "flannel"

  validation {
    condition     = contains(["flannel", "calico", "cilium"], var.pod_network)
    error_message = "pod_network must be flannel, calico or cilium."
  }
}

variable "discovery_tag" {
  description = "Value of the karpenter.sh/discovery tag, by which EC2NodeClasses select the subnets and the security group. If null, the cluster name."
  type        = string
  default     = null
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
