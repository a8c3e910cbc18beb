"""Builds a snapshot and its plan for a command, from files, from the cluster or from the daemon.

A snapshot is the complete input of one decision: Kubernetes objects, EC2 instances, prices and settings. The plan is
the result. Commands such as `joinery plan` run the daemon's decision code on a snapshot, and only print the plan.

Start with ``plan_options``, which chooses the source of the snapshot. The other modules:

* ``input_and_result`` has the shared types, and fetches the snapshot of a local daemon.
* ``snapshot_input`` builds a snapshot from files or the cluster, and ``edited_snapshots`` builds two, before and after
  an edit. Their steps are ``raw_input``, ``input_validation`` and ``snapshot_assembly``. Live prices come from
  ``aws_input`` and ``catalog_from_daemon``.
* ``without_daemon`` is the fallback of commands that normally ask the daemon, such as `joinery status`.
* ``nodepool_input`` reads a single NodePool, for commands that need no plan.
"""
