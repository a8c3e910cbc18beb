"""Follows up on disruptions whose nodes wait for their replacements.

Start with ``replacement_queue``, which drains such a node or cancels its disruption. It uses:

* ``late_blockers``: what has come to block a node while its replacements started.
* ``failed_replacements``: why a replacement has failed, and the back-offs that follow.
"""
