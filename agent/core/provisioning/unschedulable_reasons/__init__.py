"""Explains why a pod gets no node, and what the user can change.

``explainer`` is the entry point. The other modules each explain one kind of cause:

* ``pinned_pods``: the pod can run on only one node, which is full, being removed or gone.
* ``pool_obstacles``: a NodePool is ready, but launches nothing for the pod.
* ``capacity_errors``: EC2 has recently failed to launch the suitable instance types.
* ``topology_rules``: affinity, anti-affinity or topology spread leaves the pod no domain.

``waiting_pods`` collects the reasons for all pods that a scheduling run has left without a node.
"""
