"""Models of all that surrounds the daemon. `world.py` puts them together."""
