"""The rules that can block the disruption of one node. The table ``blocking_rules.RULES`` says when each applies.

* ``node_rules``: the node or its NodePool forbids it.
* ``pod_rules``: a pod must not be evicted.
* ``data_rules`` and ``longhorn_rules``: data could be lost.
* ``replica_rules``: a workload cannot spare a replica.
* ``tied_replica_rules``: replicas could only be evicted all at once.
* ``target_node_rules``: a pod would not work on the node that it goes to.
"""
