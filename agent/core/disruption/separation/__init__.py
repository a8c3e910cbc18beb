"""Moves one replica of a Deployment whose replicas all run on one node. That is called a *separation*.

Start with ``replica_separation``, which chooses each cycle's step. The other modules:

* ``steps``: the steps, and the placements and actions that carry them out.
* ``workload_queue``: which workloads a cycle examines.
* ``second_nodes``: finds or launches the node for the replica.
* ``attempts``: the back-offs that record earlier attempts and delay the next.
* ``reporting``: what reports and forecasts need to know about a separation.
"""
