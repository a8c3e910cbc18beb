"""Decides the next step of each NodeClaim, from its launch until its node takes pods, and learns from failed launches.

Everything here is a pure function of the cycle's snapshot. ``core/decide.py`` collects the resulting actions and
notices (messages for the user), and ``daemon/act`` carries the actions out. Choosing what to launch is the job of
``core/provisioning``; removing nodes is that of ``core/disruption`` and ``core/draining``.

Start reading at ``nodeclaims``, which is the state machine: launch, register, uncordon, initialize, or delete.
Its phases are in ``nodeclaim_launch``, ``nodeclaim_registration`` and ``nodeclaim_initialization``, and each returns
one of the ``reconcile_results``.

* When a new node may take pods: ``starting_nodes``, which builds on ``uncordoning``, ``pod_network_readiness``,
  ``pod_network`` and ``volume_drivers``.
* Who cordons a node: ``cordoning`` combines the requests of all rules into one write.
* What a failed launch changes: ``failed_launches`` detects it. ``launch_backoff`` delays the next launch,
  ``failed_joins`` and ``short_lived_capacity`` steer it to other capacity, and ``failing_pools`` reports the problem.
  ``protected_mode`` restricts a NodePool's launches after many failures.
* Where real nodes differ from the plan: ``observed_allocatable``, ``unexpected_daemonsets``,
  ``scheduler_disagreements`` and ``kubelet_upgrades``.
* What exists in EC2 without a NodeClaim: ``orphaned_instances``, ``instances_of_deleted_clusters`` and
  ``retained_volumes``.
* Baked images, which are AMIs that Joinery builds so that nodes start faster: ``image_bakes`` and ``image_tests``.
* Status fields: ``nodeclaim_ready_condition``, ``nodepool_status``, ``last_pod_event_time`` and ``startup_durations``.
"""
