"""Builds and prints the status document."""
