"""Decides how long a node that has joined waits before it takes pods.

* ``startup_cordon``: whether the node is cordoned at its registration, and when it is uncordoned.
* ``timeouts``: when its NodeClaim is deleted, because the node has taken too long.
"""
