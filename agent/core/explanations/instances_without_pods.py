"""Describes the instances that Joinery launches for itself, so that nobody takes them for capacity for pods.

A *builder* prepares a *baked image*: an AMI, made from an EC2NodeClass's base image, from which nodes start faster.
It never joins the cluster. A *test node* does join, either to test an image or because the user ran `joinery try`.
"""

from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.baking.records import read_bake_records
from agent.model.ec2 import Instance
from agent.model.kubernetes import NodeClaim


def describe_builder_instance(builder: Instance) -> str:
    """Return a phrase that says what a builder does. A builder powers off when it has finished."""
    activity = "has finished" if builder.state in {"stopping", "stopped"} else "prepares"
    class_name = builder.tags.get(names.TAG_CLASS, "")
    return f"a builder, not a node: it {activity} the baked image of EC2NodeClass {class_name}"


def describe_test_node(cluster: ClusterState, claim: NodeClaim) -> str:
    """Return a phrase that says what a test node is for. ``claim.is_test_node`` must be true."""
    if not claim.tested_image:
        return f"a test node of NodePool {claim.pool}, for `joinery try`"
    return f"a test node of EC2NodeClass {claim.node_class}, which {_describe_image_test(cluster, claim)}"


def _describe_image_test(cluster: ClusterState, claim: NodeClaim) -> str:
    image_id = claim.tested_image
    node_class = cluster.node_classes_by_name.get(claim.node_class)
    if node_class is not None:
        if any(base_image.id == image_id for base_image in node_class.images):
            return f"starts from the base image {image_id}, to compare its start time with the baked image"
        records = read_bake_records(node_class.meta.annotations).values()
        if any(record.image == image_id for record in records):
            return f"tests the baked image {image_id}"
    # The class is gone, or the image is neither its base image nor the result of its latest bake.
    return f"tests image {image_id}"
