"""The I/O of the commands that migrate from fixed workers: `joinery cost`, `import node` and `replace`.

A fixed worker is a node that Joinery did not launch, such as one that was joined by hand. These commands read the
workers from Kubernetes and AWS with the user's own credentials, so they also work before Joinery is installed. The
calculations are in ``agent.core.forecast`` and ``agent.migration``.

Start with ``cost_advice`` (`joinery cost`), ``import_manifests`` (`joinery import node`), or ``drain_assessment`` and
``drain_warnings`` (`joinery replace`). The rest reads their input:

* ``cluster_and_aws_clients`` opens the Kubernetes and AWS clients.
* ``cost_inputs`` collects what `joinery cost` needs, partly from ``instances_and_usage`` and
  ``full_node_taint_status``.
* ``imported_pools_preview`` supplies NodePools for a cluster that has none yet.
* ``read_commitments`` reads Reserved Instances and Savings Plans.
"""
