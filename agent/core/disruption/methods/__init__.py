"""One module for each reason to disrupt a node, like Karpenter's disruption methods.

Start with ``method``, which has the interface. ``rolling`` and ``forceful`` have the two shared algorithms. ``drift``
is a typical subclass: it only says which nodes it applies to. ``run_in_order`` lists the methods, and runs them.
``underutilization`` has two parts of its own: ``underutilization_triage`` and ``underutilization_search``.

The other methods are ``interruption``, ``repair``, ``expiration``, ``closed_hours``, ``emptiness``,
``static_scale_down`` and ``partial_gangs``.
"""
