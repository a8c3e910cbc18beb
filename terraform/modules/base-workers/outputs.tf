output "instance_ids" {
  description = "Instance IDs of the fixed workers, by name."
  value       = { for name, instance in aws_instance.this : name => instance.id }
}
