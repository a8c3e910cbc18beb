"""Keeps pods off a new node until a probe pod has shown that the pod network works there.

Start with ``network_test``, which starts and ends the tests and gives their results. ``nodes_to_test`` chooses the
nodes to test, and the nodes to compare them with. ``probes`` reads the state of one node's probe.
"""
