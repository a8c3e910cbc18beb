"""Decides what Joinery does in each cycle, such as which nodes to launch, disrupt and drain.

The input is a ``Snapshot``, the state of Kubernetes and EC2 at one instant. The output is a ``Plan``, which the daemon
carries out. Everything here is pure (no clock, randomness, I/O or logging), so a saved snapshot gives the same plan
anywhere.

Start with ``decide``, which calls most of the subpackages. ARCHITECTURE.md says what each of those is for. The other
modules here are:

* ``backoff_updates``, ``existing_nodes``, ``node_steps``, ``cluster_warnings``, ``planned_deletions``,
  ``drains_in_progress``, ``action_assembly`` and ``plan_assembly``: steps of ``decide``.
* ``exception_barrier``: keeps a bug in one part of a decision from stopping the other parts.
* ``in_process_state``: what the daemon remembers between cycles, and loses when it restarts.
* ``state_in_configmap``: what has to survive a restart.
* ``nodeclaim_updates`` and ``nodeclaim_conditions``: routine updates of NodeClaims, planned outside ``decide``.
"""
