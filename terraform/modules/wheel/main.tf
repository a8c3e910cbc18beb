# Uploads a local wheel of Joinery to a private bucket. The control plane reads it with its role, so no URL can expire.

locals {
  tags   = merge(var.tags, { "joinery.sh/cluster" = var.cluster })
  sha256 = filesha256(var.file)
}

# A new bucket is encrypted, and blocks public access.
resource "aws_s3_bucket" "this" {
  # A prefix has at most 37 characters. With a dot, the name would not match S3's certificate.
  bucket_prefix = "joinery-${substr(replace(lower(var.cluster), "/[^a-z0-9]/", "-"), 0, 28)}-"
  force_destroy = true

  tags = local.tags
}

resource "aws_s3_object" "this" {
  bucket      = aws_s3_bucket.this.id
  key         = basename(var.file)
  source      = var.file
  source_hash = local.sha256
}

resource "aws_iam_role_policy" "read" {
  name = "wheel"
  role = var.role
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Sid = "Wheel", Effect = "Allow", Action = "s3:GetObject", Resource = "${aws_s3_bucket.this.arn}/*" }]
  })
}
