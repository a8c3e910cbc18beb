output "url" {
  description = "The wheel's URL, for requests that are signed with the role."
  value       = "https://${aws_s3_bucket.this.bucket_regional_domain_name}/${aws_s3_object.this.key}"

  # Instances refer to this output, so they wait for the permission that they need at their first boot.
  depends_on = [aws_iam_role_policy.read]
}

output "sha256" {
  description = "The wheel's checksum."
  value       = local.sha256
}
