output "prefix" {
  description = "Path prefix of the SSM parameters."
  value       = local.prefix

  # Instances refer to this output, so they wait for the parameters that they read at their first boot.
  depends_on = [aws_ssm_parameter.control_plane_state, aws_ssm_parameter.join_facts]
}

output "facts_parameter" {
  description = "Name of the SSM parameter with the public information that nodes need to join."
  value       = aws_ssm_parameter.join_facts.name
}

output "kms_key_arn" {
  description = "ARN of the KMS key that encrypts the bootstrap token. If null, the account's default key for Parameter Store."
  value       = var.create_kms_key ? aws_kms_key.this[0].arn : var.kms_key_arn
}

output "defaults_version" {
  description = "Version of the defaults with which the cluster was created. Pass it to the manifests and network modules."

  # A `count` depends on this, so it must be known during every plan. A new cluster's tags may be unknown, but its
  # description is known, and names the newest version. An older cluster has its version in the tag, or else has version
  # 1.
  value = (
    aws_ssm_parameter.control_plane_state.description == local.state_description
    ? local.newest_defaults
    : try(tonumber(aws_ssm_parameter.control_plane_state.tags["joinery.sh/defaults"]), 1)
  )
}
