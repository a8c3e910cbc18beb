"""Simulates, for `joinery cost`, the edits that declare what pods and nodes really need.

Start with ``all_needs``, which combines three independent edits: ``memory_requests``, ``spread_constraints`` and
``reserved_memory``. Each has a function that finds what is missing, and one that adds it to an ``EditedCluster``.
"""
