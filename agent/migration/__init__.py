"""Moves from fixed machines and Auto Scaling groups to NodePools: writes the manifests, and empties the old nodes."""

from agent.migration.asg_import import ImportedGroup, import_group, to_yaml
from agent.migration.aws_response_models import AwsDescriptions, MissingDescription

__all__ = ["AwsDescriptions", "ImportedGroup", "MissingDescription", "import_group", "to_yaml"]
