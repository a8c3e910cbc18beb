"""What the running daemon publishes: the status page, the metrics and the webhook."""
