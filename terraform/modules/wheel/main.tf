# Makes a local build of Joinery (a Python wheel) available to the control plane, in a private S3 bucket. The control
# plane reads it with its IAM role, so there is no presigned URL that could expire.

locals {
  tags   = merge(var.tags, { "joinery.sh/cluster" = var.cluster })
  sha256 = filesha256(var.file)
}

# New buckets are encrypted and block public access by default.
resource "aws_s3_bucket" "this" {
  # The prefix may have at most 37 characters. Dots are replaced, because such a name would not match S3's TLS
  # certificate.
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
