"""Says what builders and test nodes are for, so that nobody takes them for capacity that pods will get."""

from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.baking import bake_records
from agent.model.ec2 import Machine
from agent.model.kubernetes import NodeClaim


def describe_builder_instance(builder: Machine) -> str:
    """Return a phrase that says what a builder does."""
    action = "has finished" if builder.state in {"stopping", "stopped"} else "prepares"
    return f"a builder, not a node: it {action} the baked image of EC2NodeClass {builder.tags.get(names.TAG_CLASS, '')}"


def describe_test_node(cluster: ClusterState, claim: NodeClaim) -> str:
    """Return a phrase that says what the node of a trial NodeClaim tests."""
    if not claim.tested_image:
        return f"a test node of NodePool {claim.pool}, for `joinery try`"
    image = claim.tested_image
    node_class = cluster.node_class.get(claim.node_class)
    action = f"tests image {image}"
    if node_class is not None:
        records = bake_records(node_class.meta.annotations).values()
        if any(base_image.id == image for base_image in node_class.images):
            action = f"starts from the plain image {image}, to compare its start time with the baked image"
        elif any(record.image == image for record in records):
            action = f"tests the baked image {image}"
    return f"a test node of EC2NodeClass {claim.node_class}, which {action}"
