"""Parses and validates what people write, and reports all errors at once with suggestions."""
