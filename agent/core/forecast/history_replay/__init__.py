"""Replays the recorded pods of past weeks with other NodePools, so that `joinery report` can compare costs and waits.

The daemon records when each pod was created, scheduled and deleted. Start with ``replay``, an event-driven simulation
that feeds those pods to the daemon's own decision. It uses these modules:

* ``event_queue`` holds the future events and the simulated clock.
* ``decision_timing`` says when the daemon's decision runs next.
* ``cluster_changes`` makes every change to pods and nodes, and counts it in ``replay_totals``.
* ``replay_records`` defines the input and the result.
* ``replayed_cluster`` holds the simulated nodes and pending pods, and stands in for kube-scheduler.
* ``replayed_node`` is one simulated node.
* ``recorded_workloads`` makes up the Services and Deployments that the record lacks.
* ``start_times`` says how long a new node takes to become ready.

Two modules build on ``replay``: ``quick_period`` shortens a period that would take too long to simulate, and
``headroom_proposals`` tries out whether spare capacity would have been worth its price.
"""
