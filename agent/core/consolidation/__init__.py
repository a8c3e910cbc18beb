"""Searches for nodes whose pods would run for less on other nodes, and validates what it has found."""
