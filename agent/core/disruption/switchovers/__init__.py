"""Lets an operator move its protected pods off a node.

Start with ``cordon_for_database_operators``. ``ongoing_attempts`` follows each node that it has cordoned.
"""
