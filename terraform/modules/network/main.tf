# The cluster's network: a VPC with private subnets and NAT, unless var.vpc_id names an existing one, and a security
# group each for the workers and the control plane.
#
# Joinery finds the subnets and the workers' group by the tag karpenter.sh/discovery. Nothing here refers to instances,
# so nothing here can change one that Joinery has launched.

locals {
  creates_vpc    = var.vpc_id == null
  discovery_tags = { "karpenter.sh/discovery" = coalesce(var.discovery_tag, var.cluster) }
  tags           = merge(var.tags, { "joinery.sh/cluster" = var.cluster })
  vpc_id         = local.creates_vpc ? aws_vpc.this[0].id : var.vpc_id
  zones          = local.creates_vpc ? var.zones : []
  subnet_ids     = local.creates_vpc ? [for zone in var.zones : aws_subnet.private[zone].id] : var.subnet_ids
  # Each private subnet is an eighth of the VPC. The first eighth is divided among the public subnets.
  private_cidrs = { for index, zone in local.zones : zone => cidrsubnet(var.cidr, 3, index + 1) }
  nat_zones     = var.nat_per_zone ? local.zones : slice(local.zones, 0, min(1, length(local.zones)))
  # Unless the user chooses, only a cluster that was created with version 4 of the defaults or later gets the endpoint.
  creates_s3_endpoint = local.creates_vpc && (var.s3_endpoint != null ? var.s3_endpoint : var.defaults_version >= 4)

  # The ports that each CNI plugin needs from the workers to the control plane. All three encapsulate by default, so
  # pods need no ports of their own, and EC2's source/destination check can stay on.
  #
  # `why` is the rule's description and also its for_each key, so changing it replaces the rule. Protocol 4 is IP-in-IP.
  # For ICMP, `from` and `to` are the type and code.
  pod_network_ports = {
    flannel = [{ protocol = "udp", from = 8472, to = 8472, why = "VXLAN of Flannel" }]
    calico = [
      { protocol = "4", from = null, to = null, why = "IP-in-IP of Calico" },
      { protocol = "udp", from = 4789, to = 4789, why = "VXLAN of Calico" },
      { protocol = "tcp", from = 179, to = 179, why = "BGP of Calico" },
    ]
    cilium = [
      { protocol = "udp", from = 8472, to = 8472, why = "VXLAN of Cilium" },
      { protocol = "tcp", from = 4240, to = 4240, why = "health checks of Cilium" },
      { protocol = "icmp", from = 8, to = 0, why = "pings of Cilium" },
    ]
  }
  node_to_control_plane_ports = concat(
    [
      { protocol = "tcp", from = 6443, to = 6443, why = "API server" },
      { protocol = "tcp", from = 10250, to = 10250, why = "kubelet, for metrics" },
    ],
    local.pod_network_ports[var.pod_network],
  )
}

resource "aws_vpc" "this" {
  # checkov:skip=CKV2_AWS_11: flow logs cost by the gigabyte; whoever wants them adds them to the output vpc_id
  count = local.creates_vpc ? 1 : 0

  cidr_block           = var.cidr
  enable_dns_support   = true
  enable_dns_hostnames = true

  tags = merge(local.tags, { Name = var.cluster })
}

# Removes all rules from the VPC's default security group, so that nothing gets access through it by accident.
resource "aws_default_security_group" "closed" {
  count = local.creates_vpc ? 1 : 0

  vpc_id = aws_vpc.this[0].id

  tags = merge(local.tags, { Name = "${var.cluster}-closed" })
}

resource "aws_internet_gateway" "this" {
  count = local.creates_vpc ? 1 : 0

  vpc_id = aws_vpc.this[0].id

  tags = merge(local.tags, { Name = var.cluster })
}

resource "aws_subnet" "public" {
  for_each = toset(local.zones)

  vpc_id            = aws_vpc.this[0].id
  availability_zone = each.key
  cidr_block        = cidrsubnet(var.cidr, 6, index(local.zones, each.key))

  tags = merge(local.tags, { Name = "${var.cluster}-public-${each.key}" })
}

resource "aws_subnet" "private" {
  for_each = toset(local.zones)

  vpc_id            = aws_vpc.this[0].id
  availability_zone = each.key
  cidr_block        = local.private_cidrs[each.key]

  tags = merge(local.tags, local.discovery_tags, { Name = "${var.cluster}-private-${each.key}" })

  # A subnet's CIDR follows from its zone's position in var.zones. If that changes, fail instead of replacing a subnet
  # that is in use.
  lifecycle {
    ignore_changes = [cidr_block]

    postcondition {
      condition     = self.cidr_block == local.private_cidrs[each.key]
      error_message = "${each.key} has changed its position in zones, which would replace its subnets. Keep the order, and add new zones at the end."
    }
  }
}

# Tags the user's existing subnets, so that Joinery finds them.
resource "aws_ec2_tag" "discovery" {
  for_each = var.tag_subnets ? toset(var.subnet_ids) : toset([])

  resource_id = each.value
  key         = keys(local.discovery_tags)[0]
  value       = values(local.discovery_tags)[0]
}

resource "aws_route_table" "public" {
  count = local.creates_vpc ? 1 : 0

  vpc_id = aws_vpc.this[0].id

  route {
    cidr_block = "0.0.0.0/0"
    gateway_id = aws_internet_gateway.this[0].id
  }

  tags = merge(local.tags, { Name = "${var.cluster}-public" })
}

resource "aws_route_table_association" "public" {
  for_each = aws_subnet.public

  subnet_id      = each.value.id
  route_table_id = aws_route_table.public[0].id
}

resource "aws_eip" "nat" {
  for_each = toset(local.nat_zones)

  domain = "vpc"

  tags = merge(local.tags, { Name = "${var.cluster}-nat-${each.key}" })
}

resource "aws_nat_gateway" "this" {
  for_each = toset(local.nat_zones)

  allocation_id = aws_eip.nat[each.key].id
  subnet_id     = aws_subnet.public[each.key].id

  tags = merge(local.tags, { Name = "${var.cluster}-${each.key}" })

  depends_on = [aws_internet_gateway.this]
}

resource "aws_route_table" "private" {
  for_each = toset(local.zones)

  vpc_id = aws_vpc.this[0].id

  route {
    cidr_block     = "0.0.0.0/0"
    nat_gateway_id = aws_nat_gateway.this[var.nat_per_zone ? each.key : local.nat_zones[0]].id
  }

  tags = merge(local.tags, { Name = "${var.cluster}-private-${each.key}" })
}

resource "aws_route_table_association" "private" {
  for_each = aws_subnet.private

  subnet_id      = each.value.id
  route_table_id = aws_route_table.private[each.key].id
}

# The region's name is parsed from `endpoint` (ec2.REGION.amazonaws.com), which works with both provider versions:
# version 5 lacks the attribute `region`, and version 6 deprecates `name`.
data "aws_region" "current" {}

# ECR stores image layers in S3. This free endpoint keeps them off the NAT gateway, which charges per gigabyte. Adding
# it breaks open connections to S3 and changes their source address, so an existing cluster gets it only on request:
# https://docs.aws.amazon.com/vpc/latest/privatelink/vpc-endpoints-s3.html
resource "aws_vpc_endpoint" "s3" {
  count = local.creates_s3_endpoint ? 1 : 0

  vpc_id            = aws_vpc.this[0].id
  vpc_endpoint_type = "Gateway"
  service_name      = "com.amazonaws.${split(".", data.aws_region.current.endpoint)[1]}.s3"
  route_table_ids   = [for table in aws_route_table.private : table.id]

  tags = merge(local.tags, { Name = "${var.cluster}-s3" })
}

resource "aws_security_group" "nodes" {
  # checkov:skip=CKV2_AWS_5: attached to machines by other modules, Joinery's included
  name        = "${var.cluster}-nodes"
  description = "Workers of the cluster, those of Joinery included"
  vpc_id      = local.vpc_id

  tags = merge(local.tags, local.discovery_tags, { Name = "${var.cluster}-nodes" })

  lifecycle {
    create_before_destroy = true
  }
}

resource "aws_security_group" "control_plane" {
  # checkov:skip=CKV2_AWS_5: attached to machines by other modules, Joinery's included
  name        = "${var.cluster}-control-plane"
  description = "Control plane of the cluster"
  vpc_id      = local.vpc_id

  tags = merge(local.tags, { Name = "${var.cluster}-control-plane" })

  lifecycle {
    create_before_destroy = true
  }
}

resource "aws_vpc_security_group_egress_rule" "out" {
  for_each = { nodes = aws_security_group.nodes.id, control_plane = aws_security_group.control_plane.id }

  security_group_id = each.value
  description       = "Packages, images and AWS"
  ip_protocol       = "-1"
  cidr_ipv4         = "0.0.0.0/0"
}

# EFA needs an egress rule that names the group itself. The rule for all addresses does not allow its traffic.
resource "aws_vpc_security_group_egress_rule" "within" {
  security_group_id            = aws_security_group.nodes.id
  description                  = "Each other, with EFA"
  ip_protocol                  = "-1"
  referenced_security_group_id = aws_security_group.nodes.id
}

# All traffic is allowed within each group: for kubelets, pods and the CNI plugin, and for etcd in the control plane.
# Workers are in the other group, so they cannot reach etcd.
resource "aws_vpc_security_group_ingress_rule" "within" {
  for_each = { nodes = aws_security_group.nodes.id, control_plane = aws_security_group.control_plane.id }

  security_group_id            = each.value
  description                  = "Each other"
  ip_protocol                  = "-1"
  referenced_security_group_id = each.value
}

resource "aws_vpc_security_group_ingress_rule" "control_plane_to_nodes" {
  security_group_id            = aws_security_group.nodes.id
  description                  = "Control plane to kubelets, webhooks and pods"
  ip_protocol                  = "-1"
  referenced_security_group_id = aws_security_group.control_plane.id
}

resource "aws_vpc_security_group_ingress_rule" "nodes_to_control_plane" {
  for_each = { for rule in local.node_to_control_plane_ports : rule.why => rule }

  security_group_id            = aws_security_group.control_plane.id
  description                  = each.value.why
  ip_protocol                  = each.value.protocol
  from_port                    = each.value.from
  to_port                      = each.value.to
  referenced_security_group_id = aws_security_group.nodes.id
}

resource "aws_vpc_security_group_ingress_rule" "people_to_api" {
  for_each = toset(var.api_cidrs)

  security_group_id = aws_security_group.control_plane.id
  description       = "API server for people"
  ip_protocol       = "tcp"
  from_port         = 6443
  to_port           = 6443
  cidr_ipv4         = each.value
}
