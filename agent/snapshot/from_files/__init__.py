"""Reads Kubernetes' objects from users' files, and fills in what a cluster would add."""
