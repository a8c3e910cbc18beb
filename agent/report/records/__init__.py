"""What the daemon records about the past, and the reports that commands compute from it.

Kubernetes forgets a deleted pod or node, and its Events expire after an hour. So the daemon appends to three files in
/var/lib/joinery. Start with ``jsonl_file``, which has their common format.

* history.jsonl has costs, launches, removals and evictions. ``history_record`` writes it, with input from
  ``running_nodes``, ``cost_causes``, ``pod_tracker`` and ``pod_wait_times``, and keeps totals in ``daily_costs`` and
  ``cost_baseline``. ``period_costs`` reads it for `joinery cost --since`, and ``object_history`` for
  `joinery explain`. ``cause_grouping`` and ``history_gaps`` are their helpers.
* demand.jsonl has anonymized pods, which `joinery report` replays with other NodePools. ``demand_record`` writes and
  reads it. ``replay_comparison`` and ``headroom_text`` format the results of replays.
* The dry-run record has what `joinery run --dry-run` would have done. ``dry_run_recorder`` writes it,
  ``dry_run_totals`` adds it up, and ``dry_run_text`` formats the totals.

``log_and_events`` writes each cycle's decisions to the log and as Kubernetes Events. It keeps the reasons for
launches and removals in ``claim_reasons``.
"""
