"""The data types that all layers of Joinery share, mostly as frozen msgspec Structs.

Nothing here reads a clock, does I/O or logs. ``agent.wire``, ``agent.manifests`` and ``agent.aws`` build these values,
``agent.core`` decides from them, and ``agent.daemon.act`` carries out the result.

A decision turns a ``Snapshot`` into a ``Plan``, so start with ``inputs`` and ``plan``. The rest are their parts:

* Objects: ``kubernetes``, ``ec2``, ``volumes``, ``devices``, ``scheduling_constraints``, and for optional features
  ``baking``, ``capacity_buffers``, ``node_overlays``, ``provisioning_requests`` and ``target_groups``.
* Facts about EC2: ``catalog``, ``burstable``, ``vcpu_quotas``, ``disk_encryption`` and ``userdata_paths``.
* Records about pods: ``pod_changes`` and ``pod_wait_times``.
* Outputs: ``actions`` and ``reasons``.
* Keys of labels, annotations, taints and tags: ``names`` and ``labels``.
* Units: ``resources``, ``quantity``, ``durations`` and ``times``. Prices are integers, in nano-dollars (10^-9 USD) per
  hour, so that they add up exactly.
* Text for users: ``messages``, ``user_messages`` and ``commands``. ``urls`` removes secrets from it.

Before you change a Struct:

* It may be stored in a snapshot file, an annotation or a ConfigMap, and be read by another release. A field's name is
  its JSON key. To rename a field, keep the key with ``msgspec.field(name=...)``.
* Add a new field at the end, with a default. Structs are often constructed with positional arguments, and one with
  ``array_like=True`` is stored by position.
* With ``omit_defaults=True``, default values are not stored, so changing a default changes what old data means.
* With ``gc=False``, the garbage collector does not track the Struct, so it must not be part of a reference cycle.
"""
