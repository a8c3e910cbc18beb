"""Turns Kubernetes objects into a snapshot: the frozen view of a cluster from which Joinery makes one decision.

The daemon and the commands share this code, so they see a cluster in the same way. Start with ``watched_kinds``, the
table of all kinds that are read, and ``builder``, which assembles the snapshot from the decoded objects.

* ``services_and_controllers``, ``provisioning_requests`` and ``capacity_buffers`` parse the kinds that they are named
  after. ``resource_quotas`` limits the buffers.
* ``pod_templates``, ``limit_ranges_and_runtime_classes`` and ``server_defaults`` imitate the controllers and the API
  server, for objects that do not exist in a cluster yet.
* ``from_files`` uses all of these to read a user's manifests.
"""
