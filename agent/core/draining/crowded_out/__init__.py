"""Moves pods that repeatedly run out of their node's memory: ``detection``, then ``planning``, then ``eviction``."""
