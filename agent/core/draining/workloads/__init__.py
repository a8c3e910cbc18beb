"""Tells what evicting a pod would do to its workload: whether it would go down, and whether it would lose data.

Drains use this to pace evictions, and ``disruption_blockers`` to decide whether a drain may begin at all.

* Availability: start with ``workload_replicas``, which groups pods into workloads, and ``workload_recovery``, which
  finds missing replacement pods. They build on ``controllers``, and on ``moves``, which describes past evictions.
  ``replica_roles`` and ``tied_pods`` answer questions about one pod.
  ``move_records`` stores what evictions have to restore, and ``awaited_replacements`` says how long to wait for it.
  ``service_endpoints`` says when a new pod receives traffic.
* Data: start with ``pod_storage``, which says where a pod keeps its data. It builds on ``pod_volume_claims`` and
  ``disposable_pods``.
  ``longhorn_volumes`` lists Longhorn's volumes, and ``longhorn_replicas`` finds the nodes with their last replicas.
  ``accepted_data_loss`` finds the nodes whose data the user has agreed to lose.
  ``volume_attachments`` finds the volumes that a drained node still has.
* Records and warnings about data: ``local_data_tracking``, ``lost_data``, ``data_left_behind`` and
  ``read_directories``.
* Advice: ``downtime_causes`` lists why a pod cannot be moved safely, and ``suggested_edits`` what the user can change.
  ``workload_names`` names a pod's workload in messages.
"""
