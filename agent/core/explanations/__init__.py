"""Computes what `joinery explain` says, with the same code that makes the decisions.

* ``pods``: why a pod gets a node or not.
* ``nodepools``: what a NodePool may launch and disrupt. Both take what a pool would launch from ``launch_options``.
* ``nodes``: why a node is or is not disrupted. Its parts are ``node_status``, ``disruption_causes`` and
  ``workload_impacts``.
* ``instances_without_pods``: what builders and test nodes are for. ``nodes`` and the status output use it.

The results are plain data. ``report.plans.explain`` formats them as text or JSON.
"""
