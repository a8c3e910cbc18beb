"""Terminates a node before its replacement is launched, if no limit has room for both.

Start with ``method``. ``slots`` says whether the replacement needs the node's own slot, and ``pool_recovery`` whether
the NodePool has recovered from its last replacement.
"""
