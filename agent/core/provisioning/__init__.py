"""Decides which nodes to launch for the pods that need one.

Start with ``provisioner``, which collects those pods and has ``scheduler_input`` (with ``input_preparation``) prepare
them. It calls ``all_or_nothing_gangs``, which calls ``pod_priority``, which calls ``scheduler``. The other modules
serve these four:

* The steps of ``all_or_nothing_gangs``: ``gang_scheduling``.
* One run of the scheduler: ``scheduling_run`` is its state, ``scheduler_steps`` has its steps, and ``run_result``
  builds its result.
* Capacity that no pending pod asks for: ``headroom``, ``capacity_buffers``, ``static_pools``,
  ``provisioning_requests``, ``provisioning_request_status`` and ``booked_nodes``.
* Constraints and tolerations that are added to pods before scheduling: ``gang_placement``, ``dedicated_job_nodes``,
  ``consolidation_tolerations`` and ``worker_directories``.
* Pods for which further nodes would not help: ``runaway_launches``, ``undeclared_taints``, ``failing_workloads`` and
  ``gang_backoffs``.
* What a NodePool can launch: ``instance_types``, ``node_overlays``, ``node_templates``, ``nodepool_fit`` and
  ``types_by_price``.
* Where pods go, and on which instance types: ``pod_assignment``, ``topology_domains`` and ``bin_packing``.
* How much may be launched: ``limits``, ``limit_admission``, ``limit_inputs``, ``limit_usage``, ``fair_shares``,
  ``fallbacks``, ``capacity_reservations`` and ``placement_groups``.
* The results: ``launch_drafts`` drafts the NodeClaims. ``unschedulable_reasons``, ``instance_type_mismatches`` and
  ``limit_reasons`` explain why a pod gets no node.

``image_baking`` runs after scheduling, and uses the package ``baking``. It prepares AMIs from which nodes start
faster.
"""
