"""Builds and edits ``Launch`` actions, each of which holds the draft of a NodeClaim.

* ``factory`` builds a launch, with ``requirements_and_labels``.
* ``edits``, ``cheaper_fallbacks`` and ``fleet_overrides`` change it afterwards.
"""
