"""Which changes to a NodePool or an EC2NodeClass change its drift hash, and which do not."""

import copy
from typing import Any

import pytest

from agent.manifests import HASH_VERSION, parse_node_class, parse_node_pool
from tests.manifests.cases import CLASS, POOL, Json, changed

T = "spec.template.spec"
TAINTS = [{"key": "a", "effect": "NoSchedule"}, {"key": "b", "effect": "NoSchedule"}]


def pool_hash(*changes: tuple[str, Json]) -> str:
    pool = parse_node_pool(changed(POOL, *changes))
    assert pool.faults == ()
    assert pool.hash_version == HASH_VERSION
    return pool.hash


def class_hash(*changes: tuple[str, Json]) -> str:
    found = parse_node_class(changed(CLASS, *changes))
    assert found.faults == ()
    assert found.hash_version == HASH_VERSION
    return found.hash


@pytest.mark.parametrize(
    "change",
    [
        ("spec.template.metadata.labels", {"role": "other"}),
        ("spec.template.metadata.annotations", {"a": "b"}),
        (f"{T}.taints", TAINTS),
        (f"{T}.startupTaints", TAINTS),
        (f"{T}.nodeClassRef.name", "other"),
        (f"{T}.terminationGracePeriod", "1h"),
        (f"{T}.expireAfter", "1h"),
        (f"{T}.expireAfter", "Never"),
        (f"{T}.terminationGracePeriod", "0s"),
    ],
    ids=lambda change: change[0],
)
def test_a_change_of_the_template_changes_the_pools_hash(change: tuple[str, Json]) -> None:
    assert pool_hash(change) != pool_hash()


@pytest.mark.parametrize(
    "change",
    [
        (f"{T}.requirements", []),
        ("spec.weight", 5),
        ("spec.limits", {"cpu": 5}),
        ("spec.disruption", {"consolidationPolicy": "WhenEmpty", "budgets": []}),
        ("metadata.labels", {"a": "b"}),
        (f"{T}.taints", []),
        (f"{T}.expireAfter", "720h"),
        (f"{T}.expireAfter", "43200m"),
        (f"{T}.terminationGracePeriod", None),
    ],
    ids=lambda change: change[0],
)
def test_non_static_fields_and_equivalent_values_do_not_change_the_nodepool_hash(change: tuple[str, Json]) -> None:
    assert pool_hash(change) == pool_hash()


def test_list_order_does_not_change_the_nodepool_hash() -> None:
    assert pool_hash((f"{T}.taints", TAINTS)) == pool_hash((f"{T}.taints", TAINTS[::-1]))


@pytest.mark.parametrize(
    "change",
    [
        ("spec.userData", "#!/bin/sh\n"),
        ("spec.role", "other"),
        ("spec.tags", {"a": "b"}),
        ("spec.kubelet", {"maxPods": 5}),
        ("spec.kubelet", {"cpuCFSQuota": False}),
        ("spec.amiFamily", "Debian"),
        ("spec.blockDeviceMappings", [{"deviceName": "/dev/sda1", "ebs": {"volumeSize": "20Gi"}}]),
        ("spec.metadataOptions", {"httpPutResponseHopLimit": 2}),
        ("spec.detailedMonitoring", True),
        ("spec.sourceDestCheck", False),
        ("spec.keyName", "ops"),
        ("spec.associatePublicIPAddress", False),
        ("spec.ecrCredentialProvider", False),
        ("spec.tags", {"backup": ""}),
        ("spec.ecrCredentialProvider", True),
        ("metadata.annotations", {"joinery.sh/userdata": "jinja"}),
    ],
    ids=str,
)
def test_change_of_instance_configuration_changes_the_nodeclass_hash(change: tuple[str, Json]) -> None:
    assert class_hash(change) != class_hash()


@pytest.mark.parametrize(
    "change",
    [
        ("spec.subnetSelectorTerms", [{"id": "subnet-1"}]),
        ("spec.securityGroupSelectorTerms", [{"id": "sg-1"}]),
        ("spec.amiSelectorTerms", [{"alias": "ubuntu@latest"}]),
        ("spec.amiRefresh", "@weekly"),
        ("spec.ipPrefixCount", 5),
        ("spec.detailedMonitoring", False),
        ("spec.sourceDestCheck", True),
        ("spec.enclaveOptions", {"enabled": False}),
        ("spec.tags", {}),
        ("spec.metadataOptions", {"httpTokens": "required"}),
    ],
    ids=lambda change: change[0],
)
def test_selectors_and_default_values_do_not_change_the_nodeclass_hash(change: tuple[str, Json]) -> None:
    assert class_hash(change) == class_hash()


def test_nodeclass_hash_is_the_same_as_in_0_7_0_also_with_the_default_ami_drift_action() -> None:
    assert class_hash() == class_hash(("spec.amiDriftAction", "ReplaceNode")) == "14621528001819014807"
    assert class_hash(("spec.keyName", "ops")) == "834953698463604654"
    assert "ReplaceNode" in parse_node_class(changed(CLASS, ("spec.amiDriftAction", "InPlace"))).faults[0]


def test_a_disk_that_outlives_its_instance_changes_the_hash_and_the_default_does_not() -> None:
    def with_disk(**ebs: bool) -> str:
        return class_hash(
            ("spec.blockDeviceMappings", [{"deviceName": "/dev/sda1", "ebs": {"volumeSize": "20Gi", **ebs}}])
        )

    assert with_disk(deleteOnTermination=True) == with_disk() != with_disk(deleteOnTermination=False)


def test_a_label_without_a_value_changes_the_pools_hash() -> None:
    labels = "spec.template.metadata.labels"
    assert pool_hash((labels, {"a": "b", "spare": ""})) != pool_hash((labels, {"a": "b"}))


def test_ami_family_gives_the_same_hash_whether_set_directly_or_by_alias() -> None:
    by_alias: dict[str, Any] = copy.deepcopy(CLASS)
    del by_alias["spec"]["amiFamily"]
    by_alias["spec"]["amiSelectorTerms"] = [{"alias": "ubuntu@latest"}]
    assert parse_node_class(by_alias).hash == class_hash()


def test_hash_annotation_is_used_only_with_given_hash() -> None:
    annotations = {"karpenter.sh/nodepool-hash": "42", "karpenter.sh/nodepool-hash-version": "v3"}
    pool = changed(POOL, ("metadata.annotations", annotations))
    assert parse_node_pool(pool).hash == pool_hash()
    given = parse_node_pool(pool, use_annotated_hash=True)
    assert (given.hash, given.hash_version) == ("42", "v3")
    annotations = {"karpenter.k8s.aws/ec2nodeclass-hash": "7", "karpenter.k8s.aws/ec2nodeclass-hash-version": "v6"}
    found = parse_node_class(changed(CLASS, ("metadata.annotations", annotations)), use_annotated_hash=True)
    assert (found.hash, found.hash_version) == ("7", "v6")


def test_nodepool_without_hash_annotation_gets_a_computed_hash_even_with_given_hash() -> None:
    assert parse_node_pool(POOL, use_annotated_hash=True).hash == pool_hash()
