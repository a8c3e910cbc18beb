"""Finds the problems that `joinery status`, the status page, the webhook and the alerts report.

A ``Problem`` (see ``agent.report.status_document``) has a stable code, a short title, and a message that says
what to do. A problem that is ``handled`` is shown, but needs no action and raises no alert.

Start with ``detection``, which collects all problems of a snapshot and its plan. It uses:

* ``new_nodes``, ``launch_backoffs`` and ``capacity_errors``, for launches that do not yield a usable node;
* ``pods_without_node``, for pods that a drain, an interruption or a limit leaves without a node;
* ``failing_nodes``, and through it ``unready_nodes`` and ``out_of_memory``, for nodes that fail as a whole;
* ``pods_not_starting``, for nodes that look healthy but on which pods fail;
* ``drained_workers_still_running``, for what `joinery replace` leaves behind.

``titles_and_topics`` and ``node_problem_parts`` have what those modules share.

``daemon_problems``, ``expiring_dependencies``, ``missing_leader`` and ``missing_metrics`` describe what the daemon's
background jobs find.
``ongoing_problems`` keeps a problem reported during the cycles that do not check it.
"""
