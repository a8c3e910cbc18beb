output "url" {
  description = "URL of the wheel. Requests must be signed with the control plane's role."
  value       = "https://${aws_s3_bucket.this.bucket_regional_domain_name}/${aws_s3_object.this.key}"

  # Instances refer to this output, so they wait for the permission that they need at their first boot.
  depends_on = [aws_iam_role_policy.read]
}

output "sha256" {
  description = "SHA-256 checksum of the wheel."
  value       = local.sha256
}
