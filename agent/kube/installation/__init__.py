"""Installs and removes Joinery's objects in a cluster: its CRDs, RBAC roles, admission policies and namespace.

Start with ``install``, and its counterpart ``uninstall``. ``rbac`` and ``admission_policies`` build the manifests that
define the daemon's permissions. ``object_kinds`` lists the kinds that are installed. ``recorded_settings`` stores a
copy of the daemon's settings in the cluster.
"""
