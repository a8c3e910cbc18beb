"""The parts of `joinery explain`, which says why an object is in its current state.

* ``target`` parses the argument into a kind and a name.
* ``present`` explains the object from a snapshot and its plan.
* ``past`` finds the object in the daemon's history file.
* ``absent_objects`` says what to print if the cluster has no such object.

The explanations are computed in ``agent.core.explanations``, and worded in ``agent.report``.
"""
