"""Takes a draining node out of its load balancers without failed requests.

A node is taken out with Kubernetes' exclusion label, and load balancers take minutes to react to that. So a drain asks
three questions. Each function returns a blocker (``DrainBlocker``), or None for yes:

* ``exclusion.exclusion_blocker``: may the node be excluded?
* ``local_pods.eviction_blocker``: may a pod be evicted that gets requests only through its own node?
* ``late_requests.termination_blocker``: have the requests stopped?

They build on ``targets`` (which nodes get requests), ``new_targets`` (when other nodes take over), and
``spare_replicas`` (whether a workload can do without a pod).
"""
