"""Launches the missing nodes of static NodePools, which keep ``spec.replicas`` nodes whether pods need them or not.

``scale_up`` decides how many to launch, ``replica_launches`` builds the launches, and ``replica_offerings`` chooses
their instance types and zones.
"""
