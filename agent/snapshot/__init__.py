"""Builds the snapshot that a decision sees from Kubernetes' objects, for the daemon and the commands alike."""
