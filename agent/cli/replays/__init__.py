"""The two modes of `joinery report`, which replay the pods that the daemon has recorded.

* ``wait_report`` shows how long pods waited for nodes, and proposes headroom.
* ``edit_comparison`` shows what the same pods would have cost with other manifests.
* ``replay_input`` prepares the snapshots, pods and prices for both.

The simulation itself is in ``agent.core.forecast.history_replay``.
"""
