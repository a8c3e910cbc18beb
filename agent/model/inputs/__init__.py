"""The input of a decision: a ``Snapshot``, with the settings and the remembered state that it contains.

A decision is a pure function, so that a saved snapshot gives the same plan anywhere. Whatever one cycle must remember
for the next therefore leaves in the ``Plan``, and comes back in the next snapshot.

* ``snapshot``: everything that a decision sees.
* ``decision_settings``: the settings that it depends on.
* ``stored_state``: what is remembered in a ConfigMap, and survives a restart.
* ``in_process_state``: what is remembered only in the daemon's memory. ``observations`` and ``memory_usage`` have its
  records.
* ``action_result``: what an action reports back to that state.
"""
