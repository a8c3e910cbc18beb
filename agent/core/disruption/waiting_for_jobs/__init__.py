"""Keeps new pods off nodes whose disruption waits for Jobs.

``finishing_nodes`` chooses the nodes, ``taints`` taints them, and ``awaited_pods`` says what they wait for.
"""
