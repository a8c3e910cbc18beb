"""Moves a cluster from fixed workers and Auto Scaling groups to NodePools.

A *fixed worker* is a worker node that Joinery did not launch. The package has three parts:

* `joinery import asg` converts an Auto Scaling group into manifests. Start reading at ``asg_import``. It gets AWS's
  descriptions from ``asg_reader`` and ``aws_response_models``, and delegates to ``instance_requirements``,
  ``nodeclass_import``, ``userdata``, ``manifest_builders`` and ``asg_notes``.
* `joinery import node` does the same for fixed workers. ``worker_inventory`` reads them, ``worker_import`` converts
  them, and ``existing_nodepools`` leaves out what the cluster has already. ``iam_policies`` and ``iam_scripts`` write
  the IAM policies that the new nodes need.
* `joinery replace` has fixed workers drained (``worker_replacement``), and prints the commands that terminate them
  (``worker_termination_commands``). It shares its warnings with `joinery cost`: ``worker_removal_warnings``,
  ``workers_used_as_servers``, ``system_differences`` and ``descheduler``.

Many functions append to a list ``notes``. These are messages for the user about what an import could not carry over.
"""

from agent.migration.asg_import import ImportedGroup, import_group, to_yaml
from agent.migration.aws_response_models import AwsDescriptions, MissingDescription

__all__ = ["AwsDescriptions", "ImportedGroup", "MissingDescription", "import_group", "to_yaml"]
