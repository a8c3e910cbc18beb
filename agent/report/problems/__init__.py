"""Finds what needs a person, for `joinery status`, the status page, the webhook and the alerts."""
