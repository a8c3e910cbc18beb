output "endpoint" {
  description = "host:port of the API server."
  value       = "${local.api_host}:6443"
}

output "instance_ids" {
  description = "IDs of the control plane instances."
  value       = aws_instance.this[*].id
}

output "userdata" {
  description = "userData of the first instance, compressed and base64-encoded."
  value       = local.userdata[0]
}
