"""Forwards the names of ``agent.core.lifecycle.holds`` to ``agent.core.stored_state``."""

from agent.model.renamed_attributes import keep_old_names

_UNCHANGED = ("OBJECT", "with_backoffs", "with_deletions", "is_unwritten", "unwritten", "write")
keep_old_names(
    globals(),
    with_unwritten_holds="agent.core.stored_state:with_unwritten_state",
    **{name: f"agent.core.stored_state:{name}" for name in _UNCHANGED},
)
