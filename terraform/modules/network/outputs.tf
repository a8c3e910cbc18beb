output "vpc_id" {
  description = "ID of the VPC."
  value       = local.vpc_id
}

output "subnet_ids" {
  description = "IDs of the instances' subnets, in the order of the zones."
  value       = local.subnet_ids

  # Instances refer to this output, so they wait for the routes and security group rules that they need at boot.
  depends_on = [
    aws_route_table_association.private,
    aws_route_table_association.public,
    aws_vpc_endpoint.s3,
    aws_vpc_security_group_egress_rule.out,
    aws_vpc_security_group_egress_rule.within,
    aws_vpc_security_group_ingress_rule.within,
    aws_vpc_security_group_ingress_rule.control_plane_to_nodes,
    aws_vpc_security_group_ingress_rule.nodes_to_control_plane,
  ]
}

output "zones" {
  description = "Availability Zone of each subnet in subnet_ids. Empty for an existing VPC."
  value       = local.zones
}

output "first_address" {
  description = "A private IP address for a single control plane instance. Null for an existing VPC."
  value       = local.creates_vpc ? cidrhost(local.private_cidrs[var.zones[0]], 10) : null
}

output "nodes_security_group_id" {
  description = "Security group of all workers, including those that Joinery launches."
  value       = aws_security_group.nodes.id
}

output "control_plane_security_group_id" {
  description = "Security group of the control plane and its load balancer."
  value       = aws_security_group.control_plane.id
}

output "discovery_tag" {
  description = "Value of karpenter.sh/discovery on subnets and the workers' security group."
  value       = values(local.discovery_tags)[0]
}
