"""The name of earlier releases for ``stored_state``. What keeps a node is in ``agent.core.disruption.holds``."""

from agent.model.moved import keep_old_names

_UNCHANGED = ("OBJECT", "with_backoffs", "with_deletions", "is_unwritten", "unwritten", "write")
keep_old_names(
    globals(),
    with_unwritten_holds="agent.core.lifecycle.stored_state:with_unwritten_state",
    **{name: f"agent.core.lifecycle.stored_state:{name}" for name in _UNCHANGED},
)
