"""Explains why a NodePool has no instance type for a pod (``pods``) or none at all (``empty_pools``).

* ``constraints``: finds the constraint that leaves no type.
* ``label_advice`` and ``request_advice``: what the user can change about it.
* ``class_offerings``: what the pool could launch without its requirements.
* ``wording``: parts of messages.
"""
