"""Rolls a single replica back to its old node if its replacement pod cannot start.

That happens, for example, when the image is cached on the old node but is no longer in its registry. The old instance
still runs, because of ``termination_delay``.

* ``rollback_state``: which pods are rolled back in this cycle.
* ``rollback_steps``: the actions and cordons that do it. Start here.
* ``phases``: the annotations that record a rollback, and how far it has come.
* ``old_nodes``: what differs between a fixed worker and a node with a NodeClaim.
* ``manual_rollback``: the commands with which the user can do it instead.
* ``rollback_notices``: what the user is told.
"""
