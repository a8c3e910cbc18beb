"""One module for each command of `joinery`, or for a few that belong together."""
