"""Indexes a snapshot, and derives the facts that all other parts of a decision share.

A snapshot is the state of the cluster and of EC2 at one instant, mostly as flat lists. Start with ``cluster``, whose
``ClusterState`` links the snapshot's NodeClaims, Nodes, instances and pods. Nearly every function in ``core`` takes it.

* Nodes: ``node_disruptions`` says why and by when a node is removed, ``cordon_annotations`` who cordoned it, and
  ``node_health`` whether it needs repair. ``disruption_policies`` and ``disruption_times`` serve the first.
  ``state_nodes`` pairs Nodes with NodeClaims, and ``replacement_progress`` says whether replacements are ready.
  ``drained_workers`` says whether `joinery replace` has drained a node. ``removals`` lists the nodes being removed.
* NodePools: ``pool_versions`` notices edits.
* Data: ``local_data`` finds the data on nodes' disks, with ``volume_nodes``, ``host_path_directories`` and
  ``data_records``. ``local_volumes`` describes that data, and ``disposable_annotations`` says which may be lost.
* Pods: ``pod_owners`` finds a pod's workload, ``failing_pods`` the pods that cannot start, and ``kubelet_evictions``
  those that were stopped because their node ran out of memory or another resource.
* Time: ``backoffs`` and ``backoff_kinds`` delay retries, ``cron_windows`` evaluates schedules, and
  ``future_timestamps`` corrects impossible times.
"""
