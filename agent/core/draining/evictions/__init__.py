"""The rules for taking one pod off a draining node, which ``drain_steps`` combines.

``awaited_pods`` and ``returning_pods`` say which pods must go, ``removal`` how and from when, and ``pod_blockers`` and
``not_ready_pause`` what they wait for. ``lasting_protection`` says whether such a wait ends by itself.
"""
