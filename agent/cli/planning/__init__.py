"""Builds a snapshot and its plan for a command, from files, from the cluster or from the daemon."""
