"""Lets Joinery plan with the memory that pods really use, where that is more than they request.

Many charts request little or no memory, and a node that is sized for those requests runs out and evicts its pods. The
usage comes from metrics-server and from the kubelets' evictions. docs/workloads/memory.md describes what users see.

* ``effective_requests``: raises the pods' memory requests before each decision. Start here.
* ``workload_peaks``: tracks each workload's peak usage of the last week, on which those requests are based. It uses
  ``median_replica`` for the present usage, ``peak_history`` for earlier days, and ``leaks`` for peaks to forget.
* ``run_peaks``: tracks the peaks of pods that run to completion.
* ``safety_margin`` and ``usage_caps``: say how much to plan for a measured usage.
* ``full_nodes``: finds the nodes that are full although their pods' real requests say otherwise.
* ``nodes_without_metrics``: finds the nodes that metrics-server cannot read, and explains why.
"""
