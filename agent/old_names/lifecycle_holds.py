"""Forwards the names of ``agent.core.lifecycle.holds`` to ``agent.core.state_in_configmap``."""

from agent.model.old_python_names import keep_old_names

_UNCHANGED = ("OBJECT", "with_backoffs", "with_deletions", "is_unwritten", "unwritten", "write")
keep_old_names(
    globals(),
    with_unwritten_holds="agent.core.state_in_configmap:with_unwritten_state",
    **{name: f"agent.core.state_in_configmap:{name}" for name in _UNCHANGED},
)
