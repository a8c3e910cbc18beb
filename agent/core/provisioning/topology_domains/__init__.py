"""Finds the topology domains, such as zones, in which a new node could be launched for a pod.

* ``finder`` is the entry point, and caches the results.
* ``offering_filters`` rules out offerings by taints and DaemonSets, and ``domain_parts`` splits the rest by domain.
* ``spread_filters`` decides which future nodes count for a topology spread constraint.
"""
