"""The I/O of the commands that migrate from fixed workers: `joinery cost`, `import node` and `replace`.

A fixed worker is a node that Joinery did not launch, such as one that was joined by hand. These commands read the
workers from Kubernetes and AWS with the user's own credentials, so they also work before Joinery is installed. The
calculations are in ``agent.core.forecast`` and ``agent.migration``.

Start with ``cost_advice`` (`joinery cost`), ``import_manifests`` (`joinery import node`), or ``drain_assessment`` and
``drain_warnings`` (`joinery replace`). That command drains through ``replace_drain``, and prints its prediction through
``replace_output``. The rest reads their input:

* ``cluster_and_aws_clients`` opens the Kubernetes and AWS clients.
* ``cost_report_builder`` builds the report of `joinery cost`, for the snapshot that ``cost_current_state`` reads.
* ``cost_inputs`` collects what else that report needs, partly from ``instances_and_usage`` and
  ``full_node_taint_status``.
* ``imported_pools_preview`` supplies NodePools for a cluster that has none yet.
* ``replace_access`` reads the daemon's snapshot and settings for `joinery replace`.
* ``read_commitments`` reads Reserved Instances and Savings Plans.
"""
