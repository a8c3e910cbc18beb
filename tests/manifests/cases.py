"""Manifests with one fault each, and the line that it must be answered with. The API server must refuse them too."""

import copy
import itertools
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any
"""What YAML or JSON hold."""

MISTAKEN = Path(__file__).parent / "mistaken"
"""Files with mistakes that people make. They are not in examples/, where they would be copied."""

POOL: dict[str, Json] = {
    "apiVersion": "karpenter.sh/v1",
    "kind": "NodePool",
    "metadata": {"name": "pool"},
    "spec": {
        "template": {
            "metadata": {"labels": {"role": "worker"}},
            "spec": {
                "nodeClassRef": {"group": "karpenter.k8s.aws", "kind": "EC2NodeClass", "name": "class"},
                "requirements": [{"key": "kubernetes.io/arch", "operator": "In", "values": ["amd64"]}],
            },
        }
    },
}
CLASS: dict[str, Any] = {
    "apiVersion": "karpenter.k8s.aws/v1",
    "kind": "EC2NodeClass",
    "metadata": {"name": "class"},
    "spec": {
        "amiFamily": "Ubuntu",
        "role": "nodes",
        "subnetSelectorTerms": [{"tags": {"cluster": "c"}}],
        "securityGroupSelectorTerms": [{"tags": {"cluster": "c"}}],
    },
}
CLAIM: dict[str, Any] = {
    "apiVersion": "karpenter.sh/v1",
    "kind": "NodeClaim",
    "metadata": {"name": "claim"},
    "spec": {
        "nodeClassRef": {"group": "karpenter.k8s.aws", "kind": "EC2NodeClass", "name": "class"},
        "requirements": [{"key": "karpenter.sh/nodepool", "operator": "In", "values": ["pool"]}],
        "resources": {"requests": {"cpu": "1"}},
    },
}
OVERLAY: dict[str, Any] = {
    "apiVersion": "karpenter.sh/v1alpha1",
    "kind": "NodeOverlay",
    "metadata": {"name": "overlay"},
    "spec": {
        "requirements": [{"key": "node.kubernetes.io/instance-type", "operator": "In", "values": ["m5.large"]}],
        "priceAdjustment": "-10%",
    },
}
REQUEST: dict[str, Any] = {
    "apiVersion": "autoscaling.x-k8s.io/v1",
    "kind": "ProvisioningRequest",
    "metadata": {"name": "request", "namespace": "default"},
    "spec": {
        "provisioningClassName": "best-effort-atomic-scale-up.autoscaling.x-k8s.io",
        "podSets": [{"podTemplateRef": {"name": "worker"}, "count": 2}],
    },
}
BUFFER: dict[str, Any] = {
    "apiVersion": "autoscaling.x-k8s.io/v1beta1",
    "kind": "CapacityBuffer",
    "metadata": {"name": "buffer", "namespace": "default"},
    "spec": {"podTemplateRef": {"name": "small"}, "replicas": 2},
}
T = "spec.template.spec"
REQUIREMENT = f"{T}.requirements.0"
EBS = "spec.blockDeviceMappings.0.ebs"


def changed(base: dict[str, Any], *changes: tuple[str, Any]) -> dict[str, Any]:
    """A copy in which what stands at each dotted path is replaced; lists grow, and missing maps are made."""
    whole = copy.deepcopy(base)
    for path, value in changes:
        *parents, last = [int(p) if p.isdigit() else p for p in path.split(".")]
        current: Any = whole
        for parent, child in itertools.pairwise((*parents, last)):
            empty: Any = [] if isinstance(child, int) else {}
            if isinstance(parent, int):
                if parent == len(current):
                    current.append(empty)
            else:
                current.setdefault(parent, empty)
            current = current[parent]
        if isinstance(last, int) and last == len(current):
            current.append(value)
        else:
            current[last] = value
    return whole


@dataclass(frozen=True)
class Case:
    """One fault."""

    line: str
    obj: dict[str, Any]
    server: bool = True
    """Whether the API server refuses it by the CRD; False: only the agent can tell."""

    @property
    def name(self) -> str:
        return f"{self.obj['kind']}-{self.line}"


def pool(line: str, *changes: tuple[str, Any], server: bool = True) -> Case:
    return Case(line, changed(POOL, *changes), server)


def node_class(line: str, *changes: tuple[str, Any], server: bool = True) -> Case:
    return Case(line, changed(CLASS, *changes), server)


def claim(line: str, *changes: tuple[str, Any], server: bool = True) -> Case:
    return Case(line, changed(CLAIM, *changes), server)


def overlay(line: str, *changes: tuple[str, Any], server: bool = True) -> Case:
    return Case(line, changed(OVERLAY, *changes), server)


def requirement(**fields: Json) -> dict[str, Json]:
    return {"key": "example.com/size", "operator": "In", "values": ["1"], **fields}


RESTRICTED_TAG = "is restricted: this tag identifies who owns an instance"

POOL_CASES = (
    pool("spec.weight: must be 1..100", ("spec.weight", 0)),
    pool("spec.weight: must be 1..100", ("spec.weight", 101)),
    pool("spec.weight: must be an integer", ("spec.weight", "10")),
    pool("spec.limit: unknown field (did you mean spec.limits?)", ("spec.limit", {"cpu": 1})),
    pool(f"spec.expireAfter: unknown field (did you mean {T}.expireAfter?)", ("spec.expireAfter", "1h")),
    pool(
        "metadata.name: must have at most 63 characters, because it becomes a label value", ("metadata.name", "a" * 64)
    ),
    pool(
        'metadata.name: "Pool" is not a name (lower-case letters, digits, - and .)',
        ("metadata.name", "Pool"),
    ),
    pool('spec.limits.cpu: "twenty" is not a quantity', ("spec.limits.cpu", "twenty")),
    pool('spec.limits.memory: "80GB" is not a quantity (write 80G)', ("spec.limits.memory", "80GB")),
    pool('spec.limits.memory: "1.5TiB" is not a quantity (write 1.5Ti)', ("spec.limits.memory", "1.5TiB")),
    pool('spec.limits.cpu: "-1" is negative', ("spec.limits.cpu", "-1"), server=False),
    pool("spec.replicas: must be at least 0", ("spec.replicas", -1)),
    pool("spec.weight: weight is not allowed with replicas", ("spec.replicas", 1), ("spec.weight", 1)),
    pool(
        "spec.limits: with replicas, only nodes can be limited",
        ("spec.replicas", 1),
        ("spec.limits", {"cpu": "1"}),
    ),
    pool(f"{T}.requirements: is required", (T, {"nodeClassRef": POOL["spec"]["template"]["spec"]["nodeClassRef"]})),
    pool(f"{T}.nodeClassRef.name: is required", (f"{T}.nodeClassRef", {"group": "g", "kind": "k"})),
    pool(
        f"{T}.nodeClassRef.group: group must not contain a slash (a version does not belong here)",
        (f"{T}.nodeClassRef.group", "karpenter.k8s.aws/v1"),
    ),
    pool(f"{T}.nodeClassRef.kind: must not be empty", (f"{T}.nodeClassRef.kind", "")),
    pool(f'{T}.expireAfter: "30 days" is not a duration', (f"{T}.expireAfter", "30 days")),
    pool(f'{T}.expireAfter: "1d" is not a duration (write 24h)', (f"{T}.expireAfter", "1d")),
    pool(f'{T}.expireAfter: "9999999h" exceeds the maximum duration', (f"{T}.expireAfter", "9999999h"), server=False),
    pool(
        f"{T}.nodeClassRef.apiVersion: unknown field (it is group, without a version, since karpenter.sh/v1)",
        (f"{T}.nodeClassRef.apiVersion", "karpenter.k8s.aws/v1beta1"),
    ),
    pool(
        f"{T}.kubelet: unknown field (it is spec.kubelet of the EC2NodeClass since karpenter.sh/v1)",
        (f"{T}.kubelet", {}),
    ),
    pool(f'{T}.terminationGracePeriod: "Never" is not a duration', (f"{T}.terminationGracePeriod", "Never")),
    pool(
        "spec.disruption.budgets[0]: schedule and duration must be set together",
        ("spec.disruption.budgets", [{"schedule": "@daily"}]),
    ),
    pool(
        'spec.disruption.budgets[0].nodes: "101%" is not a number of nodes or a percentage of 0%..100%',
        ("spec.disruption.budgets", [{"nodes": "101%"}]),
    ),
    pool('spec.disruption.budgets[0].nodes: must be a string (write "1")', ("spec.disruption.budgets", [{"nodes": 1}])),
    pool(
        'spec.disruption.budgets[0].schedule: "@sometimes" is not a cron schedule of five fields',
        ("spec.disruption.budgets", [{"schedule": "@sometimes", "duration": "1h"}]),
    ),
    pool(
        'spec.disruption.budgets[0].schedule: "61 * * * *" is not a cron schedule (bad minute)',
        ("spec.disruption.budgets", [{"schedule": "61 * * * *", "duration": "1h"}]),
        server=False,
    ),
    pool(
        'spec.disruption.budgets[0].schedule: the cron schedule "0 0 L * *" uses L (last day) or # (nth weekday), '
        "which is not supported; list the days instead, by number or name",
        ("spec.disruption.budgets", [{"schedule": "0 0 L * *", "duration": "1h"}]),
        server=False,
    ),
    pool(
        'spec.disruption.budgets[0].duration: "30s" is not a duration in hours and minutes',
        ("spec.disruption.budgets", [{"schedule": "@daily", "duration": "30s"}]),
    ),
    pool(
        'spec.disruption.budgets[0].reasons[0]: unknown reasons "Drift" (did you mean Drifted?)',
        ("spec.disruption.budgets", [{"reasons": ["Drift"]}]),
    ),
    pool("spec.disruption.budgets: must have at most 50 entries", ("spec.disruption.budgets", [{}] * 51)),
    pool(
        'spec.disruption.consolidationPolicy: unknown consolidationPolicy "Sometimes" '
        "(one of WhenEmpty, WhenEmptyOrUnderutilized, Balanced)",
        ("spec.disruption.consolidationPolicy", "Sometimes"),
    ),
    pool("spec.disruption.consolidateAfter: needs a unit (write 0s)", ("spec.disruption.consolidateAfter", 0)),
    pool("spec.disruption.consolidateAfter: needs a unit (write 30s)", ("spec.disruption.consolidateAfter", "30")),
    pool(
        "spec.disruption.budgets[0].duration: needs a unit (write 10m)",
        ("spec.disruption.budgets", [{"schedule": "@daily", "duration": 10}]),
    ),
    pool('spec.disruption.consolidateAfter: "soon" is not a duration', ("spec.disruption.consolidateAfter", "soon")),
    pool(
        "spec.template.metadata.labels[karpenter.sh/nodepool]: karpenter.sh/nodepool is restricted: "
        "Joinery sets it on every node of the NodePool",
        ("spec.template.metadata.labels", {"karpenter.sh/nodepool": "x"}),
    ),
    pool(
        "spec.template.metadata.labels[kubernetes.io/hostname]: kubernetes.io/hostname is restricted: "
        "every node has its own hostname",
        ("spec.template.metadata.labels", {"kubernetes.io/hostname": "x"}),
    ),
    pool(
        "spec.template.metadata.labels[a.karpenter.sh/x]: a.karpenter.sh/x is restricted: "
        "the domain karpenter.sh is reserved",
        ("spec.template.metadata.labels", {"a.karpenter.sh/x": "x"}),
    ),
    pool('spec.template.metadata.labels.a: "-" is not a label value', ("spec.template.metadata.labels", {"a": "-"})),
    pool(
        'spec.template.metadata.labels.a: must be a string (write "true")',
        ("spec.template.metadata.labels", {"a": True}),
    ),
    pool(
        "spec.template.metadata.labels: must have at most 100 entries",
        ("spec.template.metadata.labels", {f"k{i}": "v" for i in range(101)}),
    ),
    pool(
        f"{T}.requirements[0].key: karpenter.k8s.aws/instance-colour is not a label of the domain karpenter.k8s.aws",
        (REQUIREMENT, requirement(key="karpenter.k8s.aws/instance-colour")),
    ),
    pool(
        f"{T}.requirements[0].key: karpenter.k8s.aws/instance-type is not a label of the domain karpenter.k8s.aws "
        "(did you mean node.kubernetes.io/instance-type?)",
        (REQUIREMENT, requirement(key="karpenter.k8s.aws/instance-type")),
    ),
    pool(
        f"{T}.requirements[0].key: karpenter.k8s.aws/instance-families is not a label of the domain karpenter.k8s.aws "
        "(did you mean karpenter.k8s.aws/instance-family?)",
        (REQUIREMENT, requirement(key="karpenter.k8s.aws/instance-families")),
    ),
    pool(
        f"{T}.requirements[0].key: karpenter.sh/nodepool is restricted: Joinery sets it on every node of the NodePool",
        (REQUIREMENT, requirement(key="karpenter.sh/nodepool")),
    ),
    pool(f'{T}.requirements[0].operator: unknown operator "Within"', (REQUIREMENT, requirement(operator="Within"))),
    pool(f"{T}.requirements[0].values: In needs at least one value", (REQUIREMENT, requirement(values=[]))),
    pool(
        f"{T}.requirements[0].values: Gt, Lt, Gte and Lte need exactly one value, an integer of at least 0",
        (REQUIREMENT, requirement(operator="Gt", values=["1", "2"])),
    ),
    pool(
        f"{T}.requirements[0].values: Gt, Lt, Gte and Lte need exactly one value, an integer of at least 0",
        (REQUIREMENT, requirement(operator="Lte", values=["many"])),
    ),
    pool(
        f"{T}.requirements[0].minValues: In needs at least as many values as minValues says",
        (REQUIREMENT, requirement(minValues=2)),
    ),
    pool(f"{T}.requirements[0].minValues: must be 1..50", (REQUIREMENT, requirement(minValues=0))),
    pool(
        f"{T}.requirements[0].values: capacity types are on-demand, spot and reserved; "
        "allow at least one of them (or as many as minValues, if that is set)",
        (REQUIREMENT, requirement(key="karpenter.sh/capacity-type", values=["sport"])),
        server=False,
    ),
    pool(
        f"{T}.requirements[0].values: no instance has karpenter.k8s.aws/instance-tenancy nonsense; "
        "it is default or dedicated",
        (REQUIREMENT, requirement(key="karpenter.k8s.aws/instance-tenancy", values=["nonsense"])),
        server=False,
    ),
    pool(
        f"{T}.requirements[0].values: no instance has kubernetes.io/arch x86_64; it is amd64 or arm64",
        (REQUIREMENT, requirement(key="beta.kubernetes.io/arch", values=["x86_64"])),
        server=False,
    ),
    pool(
        f"{T}.requirements[0].values: no instance has topology.kubernetes.io/zone eu-west-1; "
        "it is a zone such as us-east-1a, not a region",
        (REQUIREMENT, requirement(key="topology.kubernetes.io/zone", values=["eu-west-1"])),
        server=False,
    ),
    pool(
        f"{T}.requirements[0].values: no instance has karpenter.k8s.aws/instance-memory 8Gi; it is an integer",
        (REQUIREMENT, requirement(key="karpenter.k8s.aws/instance-memory", values=["8Gi"])),
        server=False,
    ),
    pool(
        "spec.template.metadata.labels: no instance has karpenter.k8s.aws/instance-tenancy host; "
        "it is default or dedicated",
        ("spec.template.metadata.labels", {"karpenter.k8s.aws/instance-tenancy": "host"}),
        server=False,
    ),
    pool(f"{T}.requirements: must have at most 100 entries", (f"{T}.requirements", [requirement()] * 101)),
    pool(
        f'{T}.taints[0].effect: unknown effect "NoScheduling" (did you mean NoSchedule?)',
        (f"{T}.taints", [{"key": "a", "effect": "NoScheduling"}]),
    ),
    pool(f"{T}.taints[0].key: must not be empty", (f"{T}.taints", [{"key": "", "effect": "NoSchedule"}])),
    pool(
        f"{T}.taints: duplicate taint: each key:effect pair may appear only once across taints and startupTaints",
        (f"{T}.taints", [{"key": "a", "effect": "NoSchedule"}]),
        (f"{T}.startupTaints", [{"key": "a", "effect": "NoSchedule", "value": "b"}]),
        server=False,
    ),
    pool(
        "metadata.annotations: the value of joinery.sh/time-zone is not a time zone in this host's IANA time zone "
        "database (example: Asia/Seoul)",
        ("metadata.annotations", {"joinery.sh/time-zone": "Asia/Atlantis"}),
        server=False,
    ),
)

CLASS_CASES = (
    node_class("spec: needs exactly one of role and instanceProfile", ("spec.instanceProfile", "p")),
    node_class("spec.role: must not be empty", ("spec.role", "")),
    node_class(
        'spec.role: "nodes-${CLUSTER}" contains a placeholder; replace ${CLUSTER}', ("spec.role", "nodes-${CLUSTER}")
    ),
    node_class(
        'spec.role: "team nodes" is not the name of an IAM role (up to 64 letters, digits and _+=,.@-)',
        ("spec.role", "team nodes"),
    ),
    node_class(
        "spec.instanceProfile: must be a name, not an ARN (write nodes)",
        ("spec.role", None),
        ("spec.instanceProfile", "arn:aws:iam::111122223333:instance-profile/team/nodes"),
    ),
    node_class(
        'spec.instanceProfile: "<your-profile>" contains a placeholder; replace <your-profile>',
        ("spec.role", None),
        ("spec.instanceProfile", "<your-profile>"),
    ),
    node_class(
        'spec.subnetSelectorTerms[0].tags[karpenter.sh/discovery]: "{{ cluster }}" contains a placeholder; '
        "replace {{ cluster }}",
        ("spec.subnetSelectorTerms", [{"tags": {"karpenter.sh/discovery": "{{ cluster }}"}}]),
        server=False,
    ),
    node_class(
        'spec.subnetSelectorTerms[0].id: "subnet-xxxxxxxx" contains a placeholder; replace xxxxxxxx',
        ("spec.subnetSelectorTerms", [{"id": "subnet-xxxxxxxx"}]),
    ),
    node_class(
        'spec.subnetSelectorTerms[0].id: "subnet-private" is not a subnet id (subnet-…)',
        ("spec.subnetSelectorTerms", [{"id": "subnet-private"}]),
    ),
    node_class(
        "spec.securityGroupSelectorTerms[0].name: a name cannot begin with sg-; use the field id",
        ("spec.securityGroupSelectorTerms", [{"name": "sg-0123456789abcdef0"}]),
    ),
    node_class(
        'spec.amiSelectorTerms[0].owner: "canonical" is not an AMI owner '
        "(an AWS account ID, self, amazon or aws-marketplace)",
        ("spec.amiSelectorTerms", [{"name": "ubuntu*", "owner": "canonical"}]),
    ),
    node_class(
        'spec.tags.team: "$TEAM_NAME" contains a placeholder; replace $TEAM_NAME',
        ("spec.tags", {"team": "$TEAM_NAME"}),
        server=False,
    ),
    node_class('spec.amiFamily: unknown amiFamily "Ubunto" (did you mean Ubuntu?)', ("spec.amiFamily", "Ubunto")),
    node_class(
        "spec.amiFamily: amiFamily must be that of the alias, or Custom",
        ("spec.amiSelectorTerms", [{"alias": "al2023@latest"}]),
    ),
    node_class(
        "spec.amiSelectorTerms: a term with an alias must be the only term",
        ("spec.amiSelectorTerms", [{"alias": "ubuntu@latest"}, {"id": "ami-1"}]),
    ),
    node_class(
        "spec.amiSelectorTerms: Custom needs amiSelectorTerms: there is no default image", ("spec.amiFamily", "Custom")
    ),
    node_class(
        'spec.amiSelectorTerms[0].alias: "ubuntu" is not an image alias such as "ubuntu@latest"',
        ("spec.amiSelectorTerms", [{"alias": "ubuntu"}]),
    ),
    node_class(
        "spec.amiSelectorTerms[0]: needs tags, id, name, alias or ssmParameter",
        ("spec.amiSelectorTerms", [{"owner": "self"}]),
    ),
    node_class(
        "spec.amiSelectorTerms[0]: id cannot be combined with alias, tags, name or owner",
        ("spec.amiSelectorTerms", [{"id": "ami-1", "owner": "self"}]),
    ),
    node_class(
        "spec.amiSelectorTerms[0]: alias cannot be combined with tags, name or owner",
        ("spec.amiSelectorTerms", [{"alias": "ubuntu@latest", "name": "n"}]),
    ),
    node_class("spec.subnetSelectorTerms: must have at least 1 entry", ("spec.subnetSelectorTerms", [])),
    node_class("spec.subnetSelectorTerms[0]: needs tags or id", ("spec.subnetSelectorTerms", [{}])),
    node_class(
        "spec.subnetSelectorTerms[0]: id cannot be combined with tags",
        ("spec.subnetSelectorTerms", [{"id": "subnet-1", "tags": {"a": "b"}}]),
    ),
    node_class(
        'spec.subnetSelectorTerms[0].id: "vpc-1" is not a subnet id (subnet-…)',
        ("spec.subnetSelectorTerms", [{"id": "vpc-1"}]),
    ),
    node_class(
        "spec.subnetSelectorTerms[0].tags.a: must not be empty", ("spec.subnetSelectorTerms", [{"tags": {"a": ""}}])
    ),
    node_class("spec.securityGroupSelectorTerms[0]: needs tags, id or name", ("spec.securityGroupSelectorTerms", [{}])),
    node_class(
        "spec.securityGroupSelectorTerms[0]: name cannot be combined with tags",
        ("spec.securityGroupSelectorTerms", [{"name": "n", "tags": {"a": "b"}}]),
    ),
    node_class(
        "spec.capacityReservationSelectorTerms[0]: needs tags, id or instanceMatchCriteria",
        ("spec.capacityReservationSelectorTerms", [{"ownerID": "123456789012"}]),
    ),
    node_class(
        'spec.capacityReservationSelectorTerms[0].ownerID: "me" is not an account id of twelve digits',
        ("spec.capacityReservationSelectorTerms", [{"ownerID": "me", "tags": {"a": "b"}}]),
    ),
    node_class(
        "spec.placementGroupSelector: needs exactly one of name and id",
        ("spec.placementGroupSelector", {"name": "n", "id": "pg-1"}),
    ),
    node_class(
        f'spec.tags[karpenter.sh/nodepool]: "karpenter.sh/nodepool" {RESTRICTED_TAG}',
        ("spec.tags", {"karpenter.sh/nodepool": "x"}),
    ),
    node_class(
        f'spec.tags[kubernetes.io/cluster/c]: "kubernetes.io/cluster/c" {RESTRICTED_TAG}',
        ("spec.tags", {"kubernetes.io/cluster/c": "owned"}),
    ),
    node_class(
        f'spec.tags[joinery.sh/managed]: "joinery.sh/managed" {RESTRICTED_TAG}',
        ("spec.tags", {"joinery.sh/managed": "true"}),
    ),
    node_class("spec.tags[]: a tag's key must not be empty", ("spec.tags", {"": "x"})),
    node_class(
        'spec.tags[aws:team]: "aws:team" is restricted: EC2 reserves tags that begin with aws:',
        ("spec.tags", {"aws:team": "x"}),
    ),
    node_class(
        f"spec.tags.{'k' * 128}: a tag's key may have at most 127 characters, not 128", ("spec.tags", {"k" * 128: "x"})
    ),
    node_class(
        "spec.tags.team: a tag's value may have at most 256 characters, not 257", ("spec.tags", {"team": "x" * 257})
    ),
    node_class(
        "spec.blockDeviceMappings: only one disk can be the rootVolume",
        ("spec.blockDeviceMappings", [{"rootVolume": True}, {"rootVolume": True}]),
    ),
    node_class("spec.blockDeviceMappings[0].ebs: needs snapshotID or volumeSize", (EBS, {"encrypted": True})),
    node_class(
        "spec.blockDeviceMappings[0].ebs: volumeInitializationRate needs snapshotID, except on the root disk",
        (
            "spec.blockDeviceMappings",
            [{"deviceName": "/dev/sdb", "ebs": {"volumeSize": "1Gi", "volumeInitializationRate": 100}}],
        ),
    ),
    node_class(
        'spec.blockDeviceMappings[0].ebs.volumeSize: "65537Gi" is not a volume size such as 40Gi '
        "(1..65536Gi, 1..70368G, 1..64Ti, 1..70T)",
        (EBS, {"volumeSize": "65537Gi"}),
    ),
    node_class(
        "spec.blockDeviceMappings[0].ebs.iops: io1, io2 and io2a need iops",
        (EBS, {"volumeSize": "1Gi", "volumeType": "io2"}),
        server=False,
    ),
    node_class("spec.blockDeviceMappings[0].ebs.volumeSize: needs a unit (write 50Gi)", (EBS, {"volumeSize": 50})),
    node_class("spec.blockDeviceMappings[0].ebs.volumeSize: needs a unit (write 50Gi)", (EBS, {"volumeSize": "50"})),
    node_class(
        'spec.blockDeviceMappings[0].ebs.volumeType: unknown volumeType "gp4" (did you mean gp3?)',
        (EBS, {"volumeSize": "1Gi", "volumeType": "gp4"}),
    ),
    node_class(
        'spec.instanceStorePolicy: unknown instanceStorePolicy "RAID5" (did you mean RAID0?)',
        ("spec.instanceStorePolicy", "RAID5"),
    ),
    node_class(
        "spec.metadataOptions.httpPutResponseHopLimit: must be 1..64",
        ("spec.metadataOptions", {"httpPutResponseHopLimit": 65}),
    ),
    node_class(
        'spec.metadataOptions.httpTokens: unknown httpTokens "mandatory" (one of required, optional)',
        ("spec.metadataOptions", {"httpTokens": "mandatory"}),
    ),
    node_class("spec.connectionTracking: needs at least one timeout", ("spec.connectionTracking", {})),
    node_class("spec.connectionTracking.udpTimeout: must be 30..60", ("spec.connectionTracking", {"udpTimeout": 5})),
    node_class(
        "spec.networkInterfaces: networkInterfaces must contain card 0, device 0 of type interface",
        ("spec.networkInterfaces", [{"networkCardIndex": 1, "deviceIndex": 0, "interfaceType": "interface"}]),
    ),
    node_class(
        "spec.networkInterfaces: no two networkInterfaces may share card and device",
        ("spec.networkInterfaces", [{"networkCardIndex": 0, "deviceIndex": 0, "interfaceType": "interface"}] * 2),
        server=False,
    ),
    node_class("spec.ipPrefixCount: must be at least 0", ("spec.ipPrefixCount", -1)),
    node_class("spec.detailedMonitoring: must be true or false", ("spec.detailedMonitoring", "yes")),
    node_class('spec.amiRefresh: "weekly" is not a cron schedule of five fields', ("spec.amiRefresh", "weekly")),
    node_class(
        "metadata.annotations: joinery.sh/userdata must be jinja or left out",
        ("metadata.annotations", {"joinery.sh/userdata": "jinjer"}),
        server=False,
    ),
    node_class("spec.kubelet.maxPods: must be an integer", ("spec.kubelet", {"maxPods": 1.5}), server=False),
    node_class(
        'spec.kubelet.shutdownGracePeriod: must be a duration with its unit (write "30s" for seconds)',
        ("spec.kubelet", {"shutdownGracePeriod": 30}),
        server=False,
    ),
    node_class(
        "spec.kubelet.featureGates: must be a mapping", ("spec.kubelet", {"featureGates": "true"}), server=False
    ),
    node_class("spec.kubelet.evictionHard: must be a mapping", ("spec.kubelet", {"evictionHard": 10}), server=False),
    node_class(
        'spec.kubelet.evictionHard[memory.availible]: unknown eviction signal "memory.availible"',
        ("spec.kubelet", {"evictionHard": {"memory.availible": "5%"}}),
        server=False,
    ),
    node_class(
        'spec.kubelet.evictionHard[memory.available]: "101%" is neither a quantity nor a percentage of 0%..100%',
        ("spec.kubelet", {"evictionHard": {"memory.available": "101%"}}),
        server=False,
    ),
    node_class(
        "spec.kubelet.evictionSoft: evictionSoft and evictionSoftGracePeriod must name the same signals",
        ("spec.kubelet", {"evictionSoft": {"memory.available": "5%"}}),
        server=False,
    ),
    node_class(
        'spec.kubelet.systemReserved.disk: "disk" cannot be reserved (only cpu, memory, ephemeral-storage, pid)',
        ("spec.kubelet", {"systemReserved": {"disk": "1Gi"}}),
        server=False,
    ),
    node_class(
        "spec.kubelet.imageGCHighThresholdPercent: imageGCHighThresholdPercent must be greater than "
        "imageGCLowThresholdPercent",
        ("spec.kubelet", {"imageGCHighThresholdPercent": 50, "imageGCLowThresholdPercent": 50}),
        server=False,
    ),
    node_class(
        "spec.kubelet.registerWithTaints: must not be set: Joinery registers nodes with its own taint, which keeps "
        "pods off a new node until the node is set up, so set taints in the NodePool (spec.template.spec.taints)",
        ("spec.kubelet", {"registerWithTaints": []}),
        server=False,
    ),
)

CLAIM_CASES = (
    claim(
        "spec.requirements[0].key: karpenter.sh/registered is restricted: the domain karpenter.sh is reserved",
        ("spec.requirements.0.key", "karpenter.sh/registered"),
    ),
    claim('spec.resources.requests.cpu: "lots" is not a quantity', ("spec.resources.requests.cpu", "lots")),
    claim('spec.expireAfter: "never" is not a duration', ("spec.expireAfter", "never")),
)

OVERLAY_CASES = (
    overlay("spec.priceAdjustment: price and priceAdjustment cannot both be set", ("spec.price", "0.05")),
    *(
        overlay(
            f'spec.priceAdjustment: "{text}" is not a change of the price such as -0.01, +0.01, -10% or +10%',
            ("spec.priceAdjustment", text),
        )
        for text in ("10%", "0.5", "-101%", "-", "+%")
    ),
    overlay(
        'spec.price: "-1" is not a price in US dollars per hour such as 0.05',
        ("spec.priceAdjustment", None),
        ("spec.price", "-1"),
    ),
    overlay(
        "spec.capacity: cpu, memory, ephemeral-storage and pods cannot be changed",
        ("spec.capacity", {"cpu": "1"}),
    ),
    overlay("spec.weight: must be 1..10000", ("spec.weight", 0)),
    overlay(
        "spec.requirements[0].minValues: minValues is not allowed in an overlay",
        ("spec.requirements.0.minValues", 1),
    ),
    overlay("spec.requirements: is required", ("spec.requirements", None)),
)

BUFFER_CASES = (
    Case(
        "spec: exactly one of podTemplateRef and scalableRef must be set",
        changed(BUFFER, ("spec.scalableRef", {"kind": "Deployment", "name": "web"})),
    ),
    Case("spec: podTemplateRef needs replicas or limits", changed(BUFFER, ("spec.replicas", None))),
    Case("spec.replicas: must be 0..2147483647", changed(BUFFER, ("spec.replicas", -1))),
    Case('spec.limits.cpu: "many" is not a quantity', changed(BUFFER, ("spec.limits", {"cpu": "many"}))),
)

REQUEST_CASES = (
    Case("spec.podSets[0].count: must be 1..2147483647", changed(REQUEST, ("spec.podSets.0.count", 0))),
    Case("spec.podSets: is required", changed(REQUEST, ("spec.podSets", None))),
    Case("spec.provisioningClassName: is required", changed(REQUEST, ("spec.provisioningClassName", None))),
)

CASES = (*POOL_CASES, *CLASS_CASES, *CLAIM_CASES, *OVERLAY_CASES, *BUFFER_CASES, *REQUEST_CASES)
