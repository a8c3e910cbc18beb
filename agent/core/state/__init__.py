"""Indexes a snapshot, and derives what every part of the decision reads, such as which nodes are leaving."""
