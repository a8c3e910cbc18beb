"""Moves from fixed machines and Auto Scaling groups to NodePools: writes the manifests, and empties the old nodes."""

from agent.migration.asg_import import Imported, import_group, to_yaml
from agent.migration.aws_response_models import Descriptions, Missing

__all__ = ["Descriptions", "Imported", "Missing", "import_group", "to_yaml"]
