"""Handles pods that kube-scheduler does not bind, although Joinery sees free capacity for them.

kube-scheduler then knows something that Joinery does not, such as that the nodes have no disk space left for a volume.
If Joinery kept counting on those nodes, the pod would stay Pending forever. So it escalates in steps:

1. ``unbound_pods`` gives kube-scheduler time to bind the pod. If kube-scheduler tries again and still fails, the pod
   counts as *rejected*.
2. ``rejected_pods`` gives it a back-off, during which the existing nodes do not count as capacity for it. One pod of
   each workload may have a new node, because that may help.

They build on ``scheduler_attempts``, which tells whether kube-scheduler has tried again, and ``schedulable_nodes``.
"""
