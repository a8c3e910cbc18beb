"""Terminates a node before its replacement is launched, if no limit has room for both. Start with ``method``."""
