"""Builds the parts of NodePools and EC2NodeClasses that ``asg_import`` and ``worker_import`` have in common.

Not every label or taint of an existing node may be copied into a NodePool: some belong to a controller, or to another
autoscaler. The user gets a *note*, a short message, on those. Functions with a parameter ``notes`` append to that list.

``tags`` are an Auto Scaling group's tags by key, and are empty for an import of workers.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from agent.core.scheduling.taints import is_startup_taint
from agent.manifests.kinds.requirements_and_taints import canonical_label_key, find_label_restriction
from agent.migration.aws_response_models import Description
from agent.migration.instance_requirements import Requirement
from agent.migration.userdata.kubelet_options import is_valid_label, parse_taint
from agent.model import names

_NODE_TEMPLATE_TAG_PREFIX: Final = "k8s.io/cluster-autoscaler/node-template/"
"""Prefix of the tags that describe an empty group's nodes to Cluster Autoscaler (see its README for AWS)."""
_AUTOMATIC_LABELS: Final = frozenset(
    {names.ARCH, names.OS, names.HOSTNAME, names.ZONE, names.REGION, names.INSTANCE_TYPE}
)
"""Every node gets these labels with values of its own, so a NodePool must not set them."""
_FOREIGN_LABEL_PREFIXES: Final = ("karpenter.", "eks.amazonaws.com/", "alpha.eksctl.io/")
_CONTROLLER_TAINT_PREFIXES: Final = (
    "node.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/",
    "karpenter.sh/",
    "status-taint.cluster-autoscaler.kubernetes.io/",
)
"""Prefixes of taints that controllers add and remove as a node's state changes."""
MAX_NAME_LENGTH: Final = 50
"""Callers append suffixes such as ``-2-on-demand``, and the name of a NodePool may have at most 63 characters."""


def build_manifest(
    api_version: str, kind: str, name: str, spec: dict[str, Any], annotations: Mapping[str, str] | None = None
) -> dict[str, Any]:
    metadata: dict[str, Any] = {"name": name}
    if annotations:
        metadata["annotations"] = annotations
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}


def class_manifest(name: str, spec: dict[str, Any], target_groups: Sequence[str]) -> dict[str, Any]:
    """Return an EC2NodeClass whose nodes join the target groups with these ARNs."""
    annotations = {names.TARGET_GROUPS: ",".join(target_groups)} if target_groups else None
    return build_manifest("karpenter.k8s.aws/v1", "EC2NodeClass", name, spec, annotations)


def pool_template(
    class_name: str,
    requirements: list[Requirement],
    labels: Mapping[str, str],
    taints: Sequence[dict[str, str]],
    expire_after: str,
) -> dict[str, Any]:
    """Return ``spec.template`` of a NodePool. Well-known startup taints become ``startupTaints``."""
    spec: dict[str, Any] = {
        "nodeClassRef": {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": class_name},
        "requirements": requirements,
    }
    if startup_taints := [taint for taint in taints if is_startup_taint(taint["key"])]:
        spec["startupTaints"] = startup_taints
    if permanent_taints := [taint for taint in taints if not is_startup_taint(taint["key"])]:
        spec["taints"] = permanent_taints
    spec["expireAfter"] = expire_after
    if labels:
        return {"metadata": {"labels": labels}, "spec": spec}
    return {"spec": spec}


def pool_labels(tags: Mapping[str, Description], node_labels: Mapping[str, str], notes: list[str]) -> dict[str, str]:
    """Return a NodePool's labels, from those that the nodes have and a group's tags. If they disagree, nodes win.

    Well-known, restricted and invalid labels are left out.
    """
    candidates = dict(node_labels)
    for key, tag in node_template_tags(tags, "label/"):
        tag_value = str(tag.get("Value") or "")
        if key not in candidates:
            candidates[key] = tag_value
        elif candidates[key] != tag_value:
            notes.append(
                f"the label {key} is {candidates[key]} in userData, but {tag_value} in the group's tag; the NodePool "
                "uses the value from userData"
            )

    labels = {}
    for key, value in candidates.items():
        if canonical_label_key(key) in _AUTOMATIC_LABELS:
            continue
        if key.startswith(_FOREIGN_LABEL_PREFIXES) or find_label_restriction(key):
            notes.append(f"the label {key}={value} belongs to another autoscaler or to EKS, and is not carried over")
        elif not is_valid_label(key, value):
            notes.append(
                f"the label {key}={value} from the group's tags is not a valid Kubernetes label, and is not carried "
                "over"
            )
        else:
            labels[key] = value
    return labels


def pool_taints(
    tags: Mapping[str, Description], node_taints: Iterable[dict[str, str]], notes: list[str]
) -> list[dict[str, str]]:
    """Return a NodePool's taints, startup taints included, from those that the nodes have and a group's tags.

    Taints that a controller manages are left out. Of two with the same key and effect, the first wins.
    """
    candidates = [*node_taints, *_taints_from_tags(tags, notes)]
    taints_by_key_and_effect: dict[tuple[str, str], dict[str, str]] = {}
    for taint in candidates:
        key = taint["key"]
        if key.startswith(_CONTROLLER_TAINT_PREFIXES) and not is_startup_taint(key):
            notes.append(
                f"the taint {key} is not carried over: a controller adds and removes this taint as needed, so the "
                "NodePool must not set it"
            )
            continue
        first = taints_by_key_and_effect.setdefault((key, taint["effect"]), taint)
        if first != taint:
            notes.append(
                f"the taint {key} has two values; the NodePool uses {first.get('value', '')!r}, not "
                f"{taint.get('value', '')!r}"
            )

    if startup_keys := [key for key, _ in taints_by_key_and_effect if is_startup_taint(key)]:
        notes.append(
            f"startupTaints has {', '.join(startup_keys)}. A node accepts no pods until these taints are removed, so "
            "keep a taint in that list only if something in your cluster removes it"
        )
    return list(taints_by_key_and_effect.values())


def _taints_from_tags(tags: Mapping[str, Description], notes: list[str]) -> list[dict[str, str]]:
    """Return the valid taints in Cluster Autoscaler's tags, whose values are ``value:Effect`` or only ``Effect``."""
    taints = []
    for key, tag in node_template_tags(tags, "taint/"):
        value = str(tag.get("Value") or "")
        value_and_effect = value if ":" in value else ":" + value
        taint = parse_taint(f"{key}={value_and_effect}")
        if taint is None:
            notes.append(
                f"the tag for taint {key} has the value {value!r}, which does not have the form value:Effect; add the "
                "taint to the NodePool yourself"
            )
        else:
            taints.append(taint)
    return taints


def node_template_tags(tags: Mapping[str, Description], kind: str) -> Iterable[tuple[str, Description]]:
    """Return the ``(key, tag)`` pairs of Cluster Autoscaler's node-template tags of one kind, such as ``label/``.

    The prefix and the kind are removed from each key.
    """
    prefix = _NODE_TEMPLATE_TAG_PREFIX + kind
    return ((key.removeprefix(prefix), tag) for key, tag in tags.items() if key.startswith(prefix))


def kubernetes_name(text: str) -> str:
    """Convert a text into a valid Kubernetes name of at most 50 characters: ``My_Group`` becomes ``my-group``."""
    name = re.sub(r"[^a-z0-9.-]+", "-", text.lower())
    name = re.sub(r"[.-]*\.[.-]*", ".", name)  # a dot must stand between letters or digits: a-.b becomes a.b
    name = re.sub(r"(?<![a-z0-9])[.-]+|[.-]+(?![a-z0-9.-])", "", name)  # -a- becomes a
    return name[:MAX_NAME_LENGTH].strip("-.") or "workers"
