output "instance_profiles" {
  description = "Names of the instance profiles of the roles control-plane, base and node."
  value       = { for role, profile in aws_iam_instance_profile.this : role => profile.name }
}

output "policies" {
  description = "The IAM policy documents, by role and name, for review."
  value       = local.policies
}

output "roles" {
  description = "Names of the roles control-plane, base and node."
  value       = { for key, role in aws_iam_role.this : key => role.name }
}
