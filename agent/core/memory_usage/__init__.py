"""Counts the memory that pods really use, where that is more than they request."""
