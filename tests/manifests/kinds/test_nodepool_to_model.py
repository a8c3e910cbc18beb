"""NodePool and EC2NodeClass manifests are parsed into the engine's model, with defaults, units and errors."""

import re
from datetime import UTC, datetime

import pytest

from agent.manifests import EC2NodeClassSpec, kubelet_configuration, kubelet_settings, parse_node_class, parse_node_pool
from agent.manifests.kinds.ec2nodeclass_disks import count_ebs_volumes, root_volume_bytes
from agent.manifests.kinds.ec2nodeclass_hardware import integer_range_pattern
from agent.model.durations import DurationError, parse_duration, parse_duration_or_never
from agent.model.ec2 import KubeletSettings
from agent.model.kubernetes import Condition, DisruptionBudget, Taint
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement
from tests.manifests.cases import CLASS, POOL, changed

T = "spec.template.spec"


def test_a_minimal_pool_has_karpenters_defaults() -> None:
    pool = parse_node_pool(POOL)
    assert pool.faults == ()
    assert (pool.name, pool.node_class, pool.weight) == ("pool", "class", 0)
    assert pool.expire_after_seconds == 720 * 3600
    assert pool.termination_grace_seconds is None
    assert (pool.consolidation_policy, pool.consolidate_after_seconds) == ("WhenEmptyOrUnderutilized", 0)
    assert pool.budgets == (DisruptionBudget(nodes="10%"),)
    assert pool.replicas is None
    assert pool.limits == {}


def test_every_nodepool_field_is_converted_to_the_engines_units() -> None:
    pool = parse_node_pool(
        changed(
            POOL,
            ("spec.weight", 7),
            ("spec.limits", {"cpu": 20, "memory": "40Gi", "nodes": "3", "nvidia.com/gpu": 2}),
            (f"{T}.expireAfter", "1h30m"),
            (f"{T}.terminationGracePeriod", "90s"),
            (f"{T}.taints", [{"key": "workload", "value": "ai", "effect": "NoSchedule"}]),
            (f"{T}.startupTaints", [{"key": "cni", "effect": "NoExecute"}]),
            ("spec.template.metadata.annotations", {"a": "b"}),
            ("spec.disruption.consolidationPolicy", "WhenEmpty"),
            ("spec.disruption.consolidateAfter", "Never"),
            (
                "spec.disruption.budgets",
                [{"nodes": "1", "schedule": "0 9 * * mon-fri", "duration": "8h", "reasons": ["Empty"]}],
            ),
        )
    )
    assert pool.faults == ()
    assert pool.weight == 7
    assert pool.limits == {"cpu": 20_000, "memory": 40 << 30, "nodes": 3, "nvidia.com/gpu": 2}
    assert (pool.expire_after_seconds, pool.termination_grace_seconds) == (5400, 90)
    assert pool.taints == (Taint("workload", "NoSchedule", "ai"),)
    assert pool.startup_taints == (Taint("cni", "NoExecute"),)
    assert (pool.labels, pool.annotations) == ({"role": "worker"}, {"a": "b"})
    assert (pool.consolidation_policy, pool.consolidate_after_seconds) == ("WhenEmpty", None)
    assert pool.budgets == (DisruptionBudget("1", "0 9 * * mon-fri", 8 * 3600, ("Empty",)),)


def test_an_empty_list_of_budgets_is_no_limit_and_not_the_default() -> None:
    assert parse_node_pool(changed(POOL, ("spec.disruption.budgets", []))).budgets == ()


def test_expire_after_never_means_no_expiry() -> None:
    assert parse_node_pool(changed(POOL, (f"{T}.expireAfter", "Never"))).expire_after_seconds is None


def test_maximum_int64_limit_is_valid() -> None:
    pool = parse_node_pool(changed(POOL, ("spec.limits.cpu", "9223372036854775807")))
    assert (pool.faults, pool.limits["cpu"]) == ((), 2**63 - 1)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
        ("topology.ebs.csi.aws.com/zone", "topology.kubernetes.io/zone"),
        ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
        ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ],
)
def test_older_names_of_labels_become_the_stable_ones(old: str, new: str) -> None:
    pool = parse_node_pool(changed(POOL, (f"{T}.requirements.0", {"key": old, "operator": "Exists"})))
    assert pool.requirements == (Requirement(new, "Exists"),)


def test_invalid_field_is_an_error_and_the_rest_is_parsed() -> None:
    pool = parse_node_pool(changed(POOL, (f"{T}.requirements.0.operator", "Within"), ("spec.weight", 5)))
    assert pool.faults == (f'{T}.requirements[0].operator: unknown operator "Within"',)
    assert (pool.weight, pool.node_class, pool.requirements) == (5, "class", ())


def test_nodepool_without_required_fields_still_has_its_name_and_errors() -> None:
    pool = parse_node_pool({"metadata": {"name": "pool", "uid": "u"}})
    assert (pool.name, pool.meta.uid, pool.node_class) == ("pool", "u", "")
    assert pool.faults == ("apiVersion: is required", "kind: is required", "spec: is required")


def test_the_status_of_a_pool_is_read() -> None:
    status = {
        "nodes": 2,
        "resources": {"cpu": "4", "memory": "8Gi", "nodes": "2"},
        "conditions": [
            {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-02T03:04:05Z"},
            {"type": "Odd", "status": "True", "lastTransitionTime": "yesterday"},
        ],
        "fromANewerVersion": 1,
    }
    pool = parse_node_pool({**POOL, "status": status})
    assert pool.faults == ()
    assert (pool.node_count, pool.resources) == (2, Resources(cpu_milli=4000, memory_bytes=8 << 30))
    assert pool.conditions == (
        Condition("Ready", "True", last_transition=datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)),
        Condition("Odd", "True"),
    )


def test_unknown_capacity_type_beside_a_known_one_is_only_a_warning() -> None:
    requirement = {"key": "karpenter.sh/capacity-type", "operator": "In", "values": ["spot", "sport"]}
    pool = parse_node_pool(changed(POOL, (f"{T}.requirements.0", requirement)))
    assert pool.faults == ()
    assert f"{T}.requirements[0].values: ignoring the unknown capacity type sport" in pool.notes


def test_eks_only_ami_family_is_parsed_with_a_warning() -> None:
    found = parse_node_class(changed(CLASS, ("spec.amiFamily", "Windows2022")))
    assert found.faults == ()
    assert found.spec is not None
    said = [note.partition(":")[0] for note in found.notes]
    assert said == ["spec.amiFamily"]


def test_nodeclass_status_provides_pinned_amis_and_conditions() -> None:
    amis = [
        {
            "id": "ami-1",
            "name": "ubuntu",
            "requirements": [{"key": "kubernetes.io/arch", "operator": "In", "values": ["arm64"]}],
        },
        {"id": "ami-2"},
    ]
    status = {"amis": amis, "conditions": [{"type": "Ready", "status": "False", "reason": "AMINotFound"}]}
    found = parse_node_class({**CLASS, "status": status})
    assert [(i.id, i.architecture) for i in found.pinned] == [("ami-1", "arm64"), ("ami-2", "amd64")]
    assert found.conditions == (Condition("Ready", "False", "AMINotFound"),)
    assert found.status == status


def test_nodeclass_without_required_fields_has_errors_and_no_spec() -> None:
    found = parse_node_class(changed(CLASS, ("spec", {"amiFamily": "Ubuntu"})))
    assert found.spec is None
    assert found.faults == (
        "spec.securityGroupSelectorTerms: is required",
        "spec.subnetSelectorTerms: is required",
    )


def test_nodeclass_without_metadata_options_has_karpenters_defaults() -> None:
    spec = EC2NodeClassSpec.model_validate(CLASS["spec"])
    options = spec.metadata_options
    assert (options.http_endpoint, options.http_protocol_ipv6) == ("enabled", "disabled")
    assert (options.http_put_response_hop_limit, options.http_tokens) == (1, "required")


@pytest.mark.parametrize(
    ("alias", "family"),
    [("al2023@latest", "AL2023"), ("ubuntu@24.04", "Ubuntu"), ("flatcar@latest", "Flatcar"), ("rhel@9", "RHEL")],
)
def test_alias_determines_the_ami_family(alias: str, family: str) -> None:
    spec = {**CLASS["spec"], "amiFamily": None, "amiSelectorTerms": [{"alias": alias}]}
    found = parse_node_class({**CLASS, "spec": spec})
    assert found.faults == ()
    assert found.spec is not None
    assert found.spec.family == family


def test_unvalidated_kubelet_fields_are_passed_through() -> None:
    kubelet = {"maxPods": 50, "evictionHard": {"memory.available": "5%"}, "featureGates": {"X": True}}
    found = parse_node_class(changed(CLASS, ("spec.kubelet", kubelet)))
    assert found.faults == ()
    assert found.spec is not None
    assert found.spec.kubelet == kubelet


def test_nodeclass_kubelet_settings_override_the_clusters() -> None:
    cluster = KubeletSettings(max_pods=110, kube_reserved=Resources(cpu_milli=100), eviction_storage="15%")
    merged = kubelet_settings(cluster, {"maxPods": 20, "systemReserved": {"memory": "1Gi", "pid": "100"}})
    assert merged == KubeletSettings(
        max_pods=20,
        kube_reserved=Resources(cpu_milli=100),
        system_reserved=Resources(memory_bytes=1 << 30),
        eviction_storage="15%",
    )


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0", 0), ("0s", 0), ("90s", 90), ("1h30m", 5400), ("1.5h", 5400), ("1ms", 1), ("1500ms", 2), ("720h", 2_592_000)],
)
def test_durations_are_parsed_as_in_go(text: str, seconds: int) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "1", "1d", "h", "-1h", "1h ", "1 h", "9999999h", "1" * 70 + "h", "Never"])
def test_duration_that_go_would_not_parse_is_rejected(text: str) -> None:
    with pytest.raises(DurationError):
        parse_duration(text)


def test_never_and_unset_durations_parse_as_none() -> None:
    assert parse_duration_or_never("Never") is None
    assert parse_duration_or_never(None) is None


@pytest.mark.parametrize("limit", [1, 7, 10, 58, 64, 99, 100, 305, 64_000])
def test_number_range_pattern_matches_exactly_one_to_the_limit(limit: int) -> None:
    pattern = re.compile(integer_range_pattern(limit))
    near = {0, 1, 2, 9, 10, 11, limit - 1, limit, limit + 1, limit * 10, *range(0, limit + 200, max(1, limit // 500))}
    for number in near:
        assert (pattern.fullmatch(str(number)) is not None) == (1 <= number <= limit)
    assert pattern.fullmatch("01") is None


def disk(device: str, size: str = "100Gi", **more: object) -> dict[str, object]:
    return {"deviceName": device, "ebs": {"volumeSize": size}} | more


@pytest.mark.parametrize(
    ("family", "mappings", "gib"),
    [
        ("Ubuntu", [disk("/dev/sda1")], 96),
        ("Ubuntu", [disk("/dev/xvda")], 6),
        ("Ubuntu", [disk("/dev/xvda", rootVolume=True), disk("/dev/sda1", "20Gi")], 96),
        ("Ubuntu", [], 18),
        ("AL2023", [disk("/dev/sda1")], 6),
        ("AL2023", [disk("/dev/sdb", "500Gi"), disk("/dev/xvda")], 96),
        ("Bottlerocket", [disk("/dev/xvda")], 18),
        ("Bottlerocket", [disk("/dev/xvdb")], 96),
        ("Flatcar", [], 13),
        ("Flatcar", [disk("/dev/xvda")], 91),
        ("Custom", [disk("/dev/xvda")], 96),
        ("Custom", [disk("/dev/sdb")], 0),
    ],
)
def test_ephemeral_storage_is_the_file_system_size_of_the_familys_root_device(
    family: str, mappings: list[object], gib: int
) -> None:
    """Less than the volume: partitions for booting and inodes take their share."""
    images = {"amiSelectorTerms": [{"id": "ami-0123456789abcdef0"}]}
    spec = EC2NodeClassSpec.model_validate(
        CLASS["spec"] | images | {"amiFamily": family, "blockDeviceMappings": mappings}
    )
    assert root_volume_bytes(spec) >> 30 == gib


def test_eks_auto_mode_labels_are_mapped_to_karpenters_with_a_warning() -> None:
    requirement = {"key": "eks.amazonaws.com/instance-family", "operator": "In", "values": ["g5"]}
    found = parse_node_pool(changed(POOL, ("spec.template.spec.requirements", [requirement])))
    assert [r.key for r in found.requirements] == ["karpenter.k8s.aws/instance-family"]
    path = "spec.template.spec.requirements[0].key"
    assert found.notes[0].startswith(f"{path}: eks.amazonaws.com/instance-family is a label of EKS Auto Mode")
    assert "karpenter.k8s.aws/instance-family" in found.notes[0]


def test_block_device_mappings_without_the_root_device_get_a_warning() -> None:
    notes = parse_node_class(changed(CLASS, ("spec.blockDeviceMappings", [disk("/dev/xvda")]))).notes
    assert [note.partition(";")[0] for note in notes] == [
        (
            "spec.blockDeviceMappings: these disks give pods no more space, because Ubuntu images keep the kubelet's "
            "directory on /dev/sda1, and no entry has that deviceName"
        )
    ]
    assert parse_node_class(changed(CLASS, ("spec.blockDeviceMappings", [disk("/dev/sda1")]))).notes == ()


def test_raid0_with_a_custom_ami_family_gets_a_warning() -> None:
    images = ("spec.amiSelectorTerms", [{"id": "ami-0123456789abcdef0"}])
    raid = changed(CLASS, ("spec.instanceStorePolicy", "RAID0"))
    assert parse_node_class(raid).notes == ()
    custom = parse_node_class(changed(raid, images, ("spec.amiFamily", "Custom"), ("spec.userData", "#!/bin/sh\n")))
    assert [note.partition(":")[0] for note in custom.notes] == ["spec.instanceStorePolicy"]


def test_reserves_override_the_clusters_per_resource_as_in_kubelets_own_merge() -> None:
    cluster = KubeletSettings(kube_reserved=Resources(cpu_milli=100, memory_bytes=1 << 30))
    merged = kubelet_settings(cluster, {"kubeReserved": {"memory": "2Gi", "ephemeral-storage": "1Gi", "cpu": None}})
    assert merged.kube_reserved == Resources(cpu_milli=100, memory_bytes=2 << 30, ephemeral_storage_bytes=1 << 30)


def test_kubelet_configuration_values_are_converted_to_kubelets_types() -> None:
    written = {
        "featureGates": {"X": True},
        "kubeReserved": {"cpu": 1, "memory": "500Mi"},
        "evictionHard": {"memory.available": 0.5},
        "maxPods": 30,
        "reservedSystemCPUs": 0,
        "cpuManagerPolicyOptions": {"full-pcpus-only": True},
        "clusterDNS": ["10.96.0.10"],
        "fieldOfALaterVersion": {"any": 1},
    }
    found = parse_node_class(changed(CLASS, ("spec.kubelet", written)))
    assert found.faults == ()
    assert found.spec is not None
    assert found.spec.kubelet == written, "the class's hash is made of what was written"
    given = kubelet_configuration(found.spec.kubelet)
    assert list(given) == list(written)
    assert given == written | {
        "kubeReserved": {"cpu": "1", "memory": "500Mi"},
        "evictionHard": {"memory.available": "0.5"},
        "reservedSystemCPUs": "0",
        "cpuManagerPolicyOptions": {"full-pcpus-only": "true"},
    }


@pytest.mark.parametrize(
    ("mappings", "count"),
    [
        ([], 1),
        ([{"deviceName": "/dev/sda1", "ebs": {"volumeSize": "20Gi"}}], 1),
        ([{"deviceName": d, "ebs": {"volumeSize": "20Gi"}} for d in ("/dev/sda1", "/dev/sdb")], 2),
        ([{"deviceName": "/dev/sdb", "ebs": {"volumeSize": "20Gi"}}], 2),
    ],
)
def test_volume_count_of_a_nodeclass_includes_the_volumes_of_its_ami(mappings: list[object], count: int) -> None:
    assert (
        count_ebs_volumes(EC2NodeClassSpec.model_validate(CLASS["spec"] | {"blockDeviceMappings": mappings})) == count
    )


def test_an_image_of_bottlerocket_has_two_disks() -> None:
    assert count_ebs_volumes(EC2NodeClassSpec.model_validate(CLASS["spec"] | {"amiFamily": "Bottlerocket"})) == 2
