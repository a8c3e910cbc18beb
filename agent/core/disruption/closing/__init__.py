"""The rules by which ``methods.closed_hours`` drains a NodePool that is closed, such as at night.

* ``pending_overnight``: which pods may be pending until the pool opens.
* ``outside_capacity``: nodes take turns if their pods need the capacity outside the closed pools.
* ``databases_last``: nodes with databases wait for the others.
"""
