"""Simulates the removal of nodes, because a node may only be disrupted if its pods can run elsewhere.

Start with ``removal``, the entry point. It combines two steps:

1. ``rescheduling`` runs the scheduler on the nodes' pods.
2. ``stuck_nodes`` finds the nodes that cannot be removed. ``endless_drains`` has two of its rules.
"""
