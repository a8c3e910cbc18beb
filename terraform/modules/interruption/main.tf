# An SQS queue for EC2's interruption notices. EC2 announces Spot interruptions and scheduled maintenance through
# EventBridge. The rules here forward those events to the queue, so that Joinery can drain a node before it is lost.

locals {
  tags = merge(var.tags, { "joinery.sh/cluster" = var.cluster })
  event_patterns = {
    spot-interruption = { source = ["aws.ec2"], detail-type = ["EC2 Spot Instance Interruption Warning"] }
    rebalance         = { source = ["aws.ec2"], detail-type = ["EC2 Instance Rebalance Recommendation"] }
    # AWS's documentation uses both names for this event.
    reservation = {
      source = ["aws.ec2"]
      detail-type = [
        "EC2 Capacity Reservation Instance Interruption Warning",
        "EC2 Interruptible Capacity Reservation Instance Interruption Warning",
      ]
    }
    state-change = {
      source      = ["aws.ec2"]
      detail-type = ["EC2 Instance State-change Notification"]
      detail      = { state = ["stopping", "stopped", "shutting-down", "terminated"] }
    }
    health = {
      source      = ["aws.health"]
      detail-type = ["AWS Health Event"]
      detail      = { service = ["EC2"], eventTypeCategory = ["scheduledChange"] }
    }
  }
}

resource "aws_sqs_queue" "this" {
  name = "${replace(var.cluster, ".", "-")}-interruptions"

  # A notice is useless after five minutes. This also keeps messages from piling up while nobody reads the queue.
  message_retention_seconds = 300
  sqs_managed_sse_enabled   = true

  tags = local.tags
}

resource "aws_sqs_queue_policy" "this" {
  queue_url = aws_sqs_queue.this.id
  policy = templatefile("${path.module}/policies/queue.json.tftpl", {
    queue = aws_sqs_queue.this.arn
    rules = [for rule in aws_cloudwatch_event_rule.this : rule.arn]
  })
}

resource "aws_cloudwatch_event_rule" "this" {
  for_each = local.event_patterns

  name          = "${replace(var.cluster, ".", "-")}-${each.key}"
  description   = "For ${var.cluster}: ${each.value.detail-type[0]}"
  event_pattern = jsonencode(each.value)

  tags = local.tags
}

resource "aws_cloudwatch_event_target" "this" {
  for_each = aws_cloudwatch_event_rule.this

  rule = each.value.name
  arn  = aws_sqs_queue.this.arn
}
