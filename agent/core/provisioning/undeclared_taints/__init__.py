"""Taints on new nodes that their NodePool does not declare: ``detection`` finds them, and ``pool_warnings`` warns."""
