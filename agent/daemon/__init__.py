"""The long-running process behind `joinery run`: all the threads and I/O around the pure decision in ``agent.core``.

Start reading at ``loop``. Each cycle builds a snapshot, an immutable view of the cluster and AWS (``observe``), decides
on a plan, and executes the plan (``act``). ``startup_and_shutdown`` creates and connects all parts.

* Caches that feed the snapshot: ``watches``, ``instance_poller``, ``price_poller``, ``nodeclass_cache``,
  ``baked_image_cache``, ``target_group_cache``, ``capacity_buffers`` and ``pod_metrics``.
* Work beside the loop: ``interruptions``, ``consolidation_runner``, ``csr_reviews`` and ``housekeeping``.
  ``task_scheduler`` runs the periodic jobs.
* What some of those write: ``nodeclass_status`` and ``interruption_annotations``.
* The process itself: ``leader_election``, ``health``, ``systemd`` and ``runtime``.
* Reporting: ``status_publisher``, ``crash_snapshots``, ``metrics_gaps``, ``api_server_certificates`` and
  ``descheduler_watch``.
"""
