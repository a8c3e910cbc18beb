"""Pods with resource claims, planned from manifests with the shipped instance types."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from agent.manifests.device_selectors import device_matches_selector
from agent.model import names
from agent.model.devices import SelectorError
from agent.wire.devices import resource_slice
from tests.core.devices.device_plans import ATTRIBUTES, EFA, actions, bought, gpu_node, gpu_pool, plan, refusals, user
from tests.device_objects import (
    NVIDIA,
    PCIE_ROOT,
    Json,
    claiming,
    device_overlay,
    gpu_class,
    gpu_slice,
    member,
    memory_at_least,
    pod_group,
    request,
    resource,
    resource_claim,
    selectors,
    template,
)
from tests.report.example_plans import catalogue, examples, planned, pod, pool, run, world, written

NEURON = "device.attributes['neuron.aws.com']"


def alternative(name: str, *expressions: str, count: int = 1) -> Json:
    return {"name": name, "deviceClassName": NVIDIA, "selectors": selectors(*expressions), "count": count}


@pytest.mark.parametrize(
    ("devices", "expected"),
    [
        ({"requests": [request()]}, "g4dn.xlarge"),
        ({"requests": [request(count=2)]}, "g4dn.12xlarge"),
        ({"requests": [request(), request(name="other")]}, "g4dn.12xlarge"),
        ({"requests": [request(memory_at_least("24Gi"))]}, "g6e.xlarge"),
        ({"requests": [request(f"{ATTRIBUTES}.productName.lowerAscii().matches('^.*a100.*$')")]}, "p4d.24xlarge"),
        ({"requests": [request(f"{ATTRIBUTES}.cudaComputeCapability.isGreaterThan(semver('8.0.0'))")]}, "g5.xlarge"),
        ({"requests": [request(memory_at_least("30Gi"), count=2)]}, "g6e.12xlarge"),
        (
            {"requests": [request(memory_at_least("30Gi"), count=2)], "constraints": [{"matchAttribute": PCIE_ROOT}]},
            "p4d.24xlarge",
        ),
        ({"requests": [request(count=2)], "constraints": [{"distinctAttribute": PCIE_ROOT}]}, "g6e.12xlarge"),
        (
            {"requests": [request(count=2)], "constraints": [{"matchAttribute": f"{NVIDIA}/driverVersion"}]},
            "g4dn.12xlarge",
        ),
        (
            {
                "requests": [
                    {
                        "name": "gpu",
                        "firstAvailable": [
                            alternative("none", memory_at_least("1Ti")),
                            alternative("two", memory_at_least("20Gi"), count=2),
                        ],
                    }
                ]
            },
            "g5.12xlarge",
        ),
        ({"requests": [request(), request(name="efa", of=EFA)]}, "g4dn.8xlarge"),
        (
            {"requests": [request(), request(name="efa", of=EFA)], "constraints": [{"matchAttribute": PCIE_ROOT}]},
            "p5.48xlarge",
        ),
        ({"requests": [request(f"{NEURON}.resourceType == 'neuron_device'", of="neuron.aws.com")]}, "trn1.2xlarge"),
        ({"requests": [request(capacity={"requests": {"memory": "20Gi"}})]}, "g5.xlarge"),
        ({"requests": [request(f"{NEURON}.instanceType == 'trn1.32xlarge'", of="neuron.aws.com")]}, "trn1.32xlarge"),
    ],
)
def test_claim_launches_cheapest_type_that_satisfies_it(tmp_path: Path, devices: Json, expected: str) -> None:
    wanted = resource("ResourceClaimTemplate", "t", {"spec": {"devices": devices}})
    assert bought(plan(tmp_path, wanted, claiming("p", template="t"))) == [expected]


@pytest.mark.parametrize(
    ("wanted", "why"),
    [
        (
            request(f"{ATTRIBUTES}.uuid == 'GPU-1'"),
            "selects devices by uuid, which is not known before a launch",
        ),
        (request(f"{ATTRIBUTES}.driverVersion.major() >= 580"), "selects devices by driverVersion"),
        (request(f"{ATTRIBUTES}.?driverVersion.orValue(semver('1.0.0')).major() < 500"), "by driverVersion"),
        (request(f"!has({ATTRIBUTES}.uuid)"), "selects devices by uuid"),
        (request(memory_at_least("1Ti")), "no instance type is known to have a device for which"),
        (request(memory_at_least("200Gi")), "enough; allow types that have such devices in the NodePool"),
        (request(count=9), "claims 9 devices of DeviceClass gpu.nvidia.com, and no instance type has more than 8"),
        (request(count=33), "more than 32 devices"),
        (request(of="fpga"), "its DeviceClass fpga does not exist"),
        (request("device.driver =="), "cannot be evaluated"),
        (request("cel.bind(a, 1)"), "cannot be evaluated"),
        (request(adminAccess=True), "adminAccess"),
        (request(derivedAttributes=[{"name": "derived/a", "expression": "1"}]), "derivedAttributes"),
        (
            request(capacity={"requests": {"memory": "1Ti"}}),
            "ResourceClaim asks for more memory (in capacity.requests) than any matching device",
        ),
        (request(f"{ATTRIBUTES}.architecture == 'Ampere' && {ATTRIBUTES}.index == 0"), "selects devices by index"),
        (request(f"{ATTRIBUTES}.architecture == 'Pascal'"), "no instance type is known to have a device for which"),
    ],
)
def test_claim_that_no_new_node_can_guarantee_launches_nothing_and_says_why(
    tmp_path: Path, wanted: Json, why: str
) -> None:
    answer = plan(tmp_path, template("t", wanted), claiming("p", template="t"))
    assert bought(answer) == []
    assert why in refusals(answer)


def test_fractional_gpu_counts_as_a_device(tmp_path: Path) -> None:
    wanted = (template("t", request(memory_at_least("4Gi"))), claiming("p", template="t"))
    assert bought(plan(tmp_path, gpu_pool("g6f"), *wanted)) == ["g6f.2xlarge"]


@pytest.mark.parametrize(("count", "nodes"), [(4, 2), (3, 2), (2, 1), (5, 0)])
def test_connected_neuron_devices_are_allocated_in_groups(tmp_path: Path, count: int, nodes: int) -> None:
    capacity = {"cpu": "192", "memory": "2Ti", "pods": "110", "aws.amazon.com/neuron": "16"}
    connected = [{"requests": ["gpu"], "matchAttribute": "resource.aws.com/devicegroup4_id"}]
    wanted = template("t", request(of="neuron.aws.com", count=count), constraints=connected)
    pods = (claiming(name, template="t") for name in "abcde")
    types = catalogue(name="trn2.48xlarge", capacity=capacity)
    assert len(bought(planned(world(tmp_path, pool(), wanted, *pods, types=types)))) == nodes


def test_neuron_devices_get_the_adapters_of_their_group(tmp_path: Path) -> None:
    capacity = {"cpu": "192", "memory": "2Ti", "pods": "110", "aws.amazon.com/neuron": "16", names.EFA_RESOURCE: "16"}
    both = (request(of="neuron.aws.com", count=4), request(name="efa", of=EFA, count=4))
    wanted = template("t", *both, constraints=[{"matchAttribute": "resource.aws.com/devicegroup4_id"}])
    pods = (claiming(name, template="t") for name in "abcde")
    types = catalogue(name="trn2.48xlarge", capacity=capacity)
    assert len(bought(planned(world(tmp_path, pool(), wanted, *pods, types=types)))) == 2


@pytest.mark.parametrize("fields", [{"count": 2}, {"allocationMode": "All"}])
def test_a_node_for_a_claim_on_adapters_gets_all_of_them(tmp_path: Path, fields: Json) -> None:
    wanted = (template("t", request(of=EFA, **fields)), claiming("p", template="t"))
    [launch] = actions(plan(tmp_path, gpu_pool("p4d"), *wanted), "launch")
    assert launch["requests"]["devices.joinery.sh/dra.net"] == "4"


def test_each_pod_gets_its_own_reason(tmp_path: Path) -> None:
    answer = plan(tmp_path, claiming("a", template="one"), claiming("b", template="two"), claiming("c", cpu="999"))
    first, second, third = (one["reasons"][0]["message"] for one in answer["unschedulable"])
    assert "default/one" in first
    assert "default/two" in second
    assert "999 CPUs" in third


def test_a_missing_template_is_named(tmp_path: Path) -> None:
    assert "ResourceClaimTemplate default/t does not exist" in refusals(plan(tmp_path, claiming("p", template="t")))


def test_different_claims_compete_for_the_same_devices(tmp_path: Path) -> None:
    templates = (template("any", request()), template("large", request(memory_at_least("20Gi"))))
    pods = (claiming("a", template="any"), claiming("b", template="large"))
    assert bought(plan(tmp_path, gpu_pool("g5"), *templates, *pods)) == ["g5.xlarge"] * 2


def test_claim_for_all_devices_does_not_share_its_node_with_other_claims(tmp_path: Path) -> None:
    templates = (template("all", request(allocationMode="All")), template("one", request()))
    pods = (claiming("a", template="all"), claiming("b", template="all"), claiming("c", template="one"))
    assert bought(plan(tmp_path, gpu_pool("p4d"), *templates, *pods)) == ["p4d.24xlarge"] * 3


def test_pods_that_share_a_claim_get_one_node_that_fits_them_all(tmp_path: Path) -> None:
    answer = plan(tmp_path, resource_claim("c", request()), *(claiming(name, claim="c", cpu="3") for name in "abc"))
    assert bought(answer) == ["g4dn.4xlarge"]
    assert len(actions(answer, "launch")[0]["pods"]) == 3


def test_a_pod_whose_claim_is_allocated_gets_no_other_node(tmp_path: Path) -> None:
    there = (*gpu_node("n", "g4dn.xlarge"), resource_claim("c", request(), node="n"), user("first", "n", "c"))
    answer = plan(tmp_path, *there, claiming("fits", claim="c"), claiming("large", claim="c", cpu="3"))
    assert bought(answer) == []
    assert "default/large" in refusals(answer)
    assert "default/fits" not in refusals(answer)


def test_free_devices_are_used_before_launching_a_node(tmp_path: Path) -> None:
    there = (*gpu_node("n", "g4dn.12xlarge"), resource_claim("c", request(count=2), node="n", devices=(0, 1)))
    pods = (user("first", "n", "c"), *(claiming(name, template="t", cpu="100m") for name in "abc"))
    assert bought(plan(tmp_path, *there, template("t", request()), *pods)) == ["g4dn.xlarge"]


def test_a_published_device_can_be_selected_by_uuid_unless_it_is_tainted(tmp_path: Path) -> None:
    there = gpu_node("n", "g4dn.xlarge")
    wanted = (template("t", request(f"{ATTRIBUTES}.uuid == 'GPU-n-0'")), claiming("p", template="t"))
    assert refusals(plan(tmp_path, *there, *wanted)) == "[]"
    there[2]["spec"]["devices"][0]["taints"] = [{"key": "broken", "effect": "NoSchedule"}]
    assert "uuid" in refusals(plan(tmp_path, *there, *wanted))


def test_a_node_whose_driver_has_not_started_counts_with_the_devices_of_its_type(tmp_path: Path) -> None:
    wanted = (template("t", request(memory_at_least("20Gi"))), *(claiming(name, template="t") for name in "ab"))
    assert bought(plan(tmp_path, *gpu_node("n", "g5.xlarge", is_published=False), *wanted)) == ["g5.xlarge"]


@pytest.mark.parametrize(("selector", "goes"), [("true", True), (f"{ATTRIBUTES}.uuid == 'GPU-n-0'", False)])
def test_consolidation_reallocates_claim_unless_it_selects_a_specific_device(
    tmp_path: Path, selector: str, goes: bool
) -> None:
    consolidating = gpu_pool(disruption={"consolidateAfter": "0s", "budgets": [{"nodes": "100%"}]})
    there = (*gpu_node("n", "g4dn.12xlarge"), resource_claim("c", request(selector), node="n"), user("p", "n", "c"))
    answer = plan(tmp_path, consolidating, *there)
    assert bought(answer) == (["g4dn.xlarge"] if goes else [])
    assert len(actions(answer, "disrupt")) == goes


def test_pods_that_share_a_claim_are_evicted_together_unless_pdb_allows_only_some(tmp_path: Path) -> None:
    consolidating = gpu_pool(disruption={"consolidateAfter": "0s", "budgets": [{"nodes": "100%"}]})
    users = (user("a", "n", "c"), user("b", "n", "c"))
    there = (consolidating, *gpu_node("n", "g4dn.12xlarge"), resource_claim("c", request(), node="n"), *users)
    assert bought(plan(tmp_path, *there)) == ["g4dn.xlarge"]
    budget = {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": "b"},
        "spec": {"selector": {}, "maxUnavailable": 1},
        "status": {"disruptionsAllowed": 1},
    }
    assert actions(plan(tmp_path, *there, budget), "disrupt") == []


def test_daemonset_claim_uses_a_device_but_does_not_exclude_types_without_devices(tmp_path: Path) -> None:
    spec = {"template": {"spec": claiming("d", template="t")["spec"]}}
    daemonset = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "d"}, "spec": spec}
    there = (template("t", request()), daemonset)
    assert bought(plan(tmp_path, *there, claiming("p", template="t"))) == ["g4dn.12xlarge"]
    assert bought(plan(tmp_path, *there, pod("plain"))) == ["m5.large"]


def test_an_extended_resource_that_a_class_serves_shares_the_devices_with_claims(tmp_path: Path) -> None:
    there = (gpu_class(extendedResourceName="nvidia.com/gpu"), *gpu_node("n", "g4dn.xlarge"))
    by_name = claiming("a", **{"nvidia.com/gpu": "1"})
    assert bought(plan(tmp_path, *there, by_name)) == []
    assert bought(plan(tmp_path, *there, by_name, template("t", request()), claiming("b", template="t"))) == [
        "g4dn.xlarge"
    ]


def test_a_pod_that_is_being_bound_with_an_extended_resource_gets_no_second_node(tmp_path: Path) -> None:
    asking = claiming("p", **{f"deviceclass.resource.kubernetes.io/{NVIDIA}": "1"})
    asking["metadata"]["uid"] = "uid-p"
    made = resource_claim("p-extended-resources", request(), node="n")
    made["metadata"] |= {
        "annotations": {"resource.kubernetes.io/extended-resource-claim": "true"},
        "ownerReferences": [{"kind": "Pod", "name": "p", "uid": "uid-p", "controller": True}],
    }
    assert bought(plan(tmp_path, *gpu_node("n", "g4dn.xlarge"), made, asking)) == []


def test_device_class_extended_resource_launches_a_node(tmp_path: Path) -> None:
    asking = claiming("p", **{f"deviceclass.resource.kubernetes.io/{NVIDIA}": "2"})
    assert bought(plan(tmp_path, asking)) == ["g4dn.12xlarge"]


@pytest.mark.parametrize(("version", "nodes"), [("v1.34.3", 0), ("v1.36.0", 1)])
def test_device_class_extended_resource_launches_node_only_if_scheduler_supports_it(
    tmp_path: Path, version: str, nodes: int
) -> None:
    there = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "fixed"}}
    asking = claiming("p", **{f"deviceclass.resource.kubernetes.io/{NVIDIA}": "1"})
    answer = plan(tmp_path, there | {"status": {"nodeInfo": {"kubeletVersion": version}}}, asking)
    assert (len(bought(answer)), "needs Kubernetes 1.36 or later" in refusals(answer)) == (nodes, not nodes)


def test_an_overlay_describes_the_devices_of_another_driver(tmp_path: Path) -> None:
    device = {"attributes": {"color": {"string": "black"}, "size": {"string": "large"}}}
    overlay = device_overlay("m5.xlarge", "cats.example.com", 2, device)
    cats = resource("DeviceClass", "cats", {"selectors": selectors("device.driver == 'cats.example.com'")})
    black = "cel.bind(cat, device.attributes['cats.example.com'], cat.color == 'black' && cat.size == 'large')"
    wanted = (cats, template("t", request(black, of="cats")), *(claiming(name, template="t") for name in "abc"))
    assert "a NodeOverlay can describe" in refusals(plan(tmp_path, *wanted))
    assert bought(plan(tmp_path, overlay, *wanted)) == ["m5.xlarge"] * 2


def test_a_thousand_pods_get_a_thousand_gpus(tmp_path: Path) -> None:
    pods = (claiming(f"p{number}", template="t") for number in range(1000))
    assert bought(plan(tmp_path, gpu_pool("p4d"), template("t", request()), *pods)) == ["p4d.24xlarge"] * 125


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        (f"device.capacity['{NVIDIA}'].memory == quantity('15360Mi')", True),
        (f"device.capacity['{NVIDIA}'].memory.add(quantity('1Gi')).isLessThan(quantity('16Gi'))", False),
        ("semver('1.10.0').isGreaterThan(semver('1.9.0')) && semver('1.0.0-rc.1').isLessThan(semver('1.0.0'))", True),
        ("semver('v1.2', true).minor() == 2 && !isSemver('1.2')", True),
        ("'model' in device.attributes['other.example.com']", False),
        (f"cel.bind(a, {ATTRIBUTES}, cel.bind(b, a.type, b in ['a,)', 'gpu']))", True),
        (f"{ATTRIBUTES}.model == 'x'", SelectorError(missing="model")),
        (f"{ATTRIBUTES}.?reserved.orValue(false) || {ATTRIBUTES}[?'type'].orValue('') != 'gpu'", False),
        (f"device.attributes[?'{NVIDIA}'].?type.hasValue() && !device.attributes['a.io'].?type.hasValue()", True),
        (f"device.capacity['{NVIDIA}'].?memory.orValue(quantity('0')).isGreaterThan(quantity('1Gi'))", True),
        ("'a.?b[?'.size() == 6 && (true ? 1 : 2) == 1", True),
        (f"{ATTRIBUTES}.productName.split(' ')[1].lowerAscii() == 't4' && sets.contains([1, 2], [2])", True),
        ("device.driver", SelectorError(error="its result is not true or false")),
    ],
)
def test_cel_selectors_support_kubernetes_functions(expression: str, expected: object) -> None:
    device = resource_slice(json.dumps(gpu_slice("n", "g4dn.xlarge")).encode()).devices["gpu-0"]
    assert device_matches_selector(expression, device) == expected


def test_claim_in_older_api_format_is_an_error(tmp_path: Path) -> None:
    done = run("-f", written(tmp_path, "old.json", template("t", {"name": "gpu", "deviceClassName": NVIDIA})))
    assert done.exit_code == 1
    assert "must set either the field 'exactly' or the field 'firstAvailable'" in done.stderr


def test_a_plan_without_claims_does_not_load_cel() -> None:
    arguments = examples("worker-scalable.yaml", "scan-workers.yaml")
    run = f"from agent.cli.commands.plan import plan; plan({arguments}, standalone_mode=False)"
    code = f"import sys; {run}; print(sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert "'agent.core.devices.snapshot_with_device_resources'" in loaded
    assert "'cel'" not in loaded


def test_claims_and_slices_of_v1beta1_are_converted(tmp_path: Path) -> None:
    old = {"apiVersion": "resource.k8s.io/v1beta1"}
    *there, published = gpu_node("n", "g4dn.12xlarge")
    published["spec"]["devices"] = [{"name": one.pop("name"), "basic": one} for one in published["spec"]["devices"]]
    wanted = template("t", {"name": "gpu", "deviceClassName": NVIDIA, "count": 3}) | old
    answer = plan(tmp_path, *there, published | old, wanted, claiming("a", template="t"), claiming("b", template="t"))
    assert bought(answer) == ["g4dn.12xlarge"]


def test_the_pods_of_a_pod_group_share_its_claim(tmp_path: Path) -> None:
    pods = [member(f"{group}{number}", group, "t") for group in "ab" for number in range(2)]
    groups = [pod_group(group, 2, "t") for group in "ab"]
    launches = actions(plan(tmp_path, template("t", request()), *groups, *pods), "launch")
    assert sorted(one["pods"] for one in launches) == [["default/a0", "default/a1"], ["default/b0", "default/b1"]]
    groups[0]["spec"]["resourceClaims"][0]["name"] = "another"
    assert bought(plan(tmp_path, template("t", request()), *groups, *pods)) == ["g4dn.xlarge"] * 3


@pytest.mark.parametrize(("kind", "is_split", "nodes"), [("p5", False, 0), ("p5", True, 1), ("p5en", False, 1)])
def test_no_node_is_launched_if_claim_for_all_devices_would_exceed_32_devices(
    tmp_path: Path, kind: str, is_split: bool, nodes: int
) -> None:
    adapters, gpus = request(name="efa", of=EFA, allocationMode="All"), request(allocationMode="All")
    worker = claiming("p", template="t")
    worker["spec"]["nodeSelector"] = {names.INSTANCE_TYPE: f"{kind}.48xlarge"}
    worker["spec"]["resourceClaims"] += [{"name": "efa", "resourceClaimTemplateName": "efa"}] * is_split
    templates = (template("t", gpus, *[adapters] * (not is_split)), template("efa", adapters))
    answer = plan(tmp_path, gpu_pool("g4dn", kind), *templates, worker)
    assert len(bought(answer)) == nodes
    assert ("Kubernetes allows at most 32 devices per ResourceClaim" in refusals(answer)) == (not nodes)


def test_a_constraint_does_not_narrow_a_request_for_all_devices(tmp_path: Path) -> None:
    both = (request(name="efa", of=EFA, allocationMode="All"), request())
    answer = plan(
        tmp_path, template("t", *both, constraints=[{"matchAttribute": PCIE_ROOT}]), claiming("p", template="t")
    )
    assert bought(answer) == []
    assert "allocationMode All takes every matching device of a node" in refusals(answer)


def test_a_pod_with_admin_access_needs_a_node_with_the_devices_but_takes_none(tmp_path: Path) -> None:
    watching = (template("t", request(allocationMode="All", adminAccess=True)), claiming("p", template="t"))
    working = (resource_claim("c", request(), node="n"), user("u", "n", "c"))
    *there, published = gpu_node("n", "g4dn.xlarge")
    there[1]["metadata"]["labels"][names.HOSTNAME] = "n"
    assert refusals(plan(tmp_path, *there, published, *working, *watching)) == "[]"
    answer = plan(tmp_path, *there, *watching)
    assert (bought(answer), "adminAccess" in refusals(answer)) == ([], True)


def test_a_compute_domain_has_one_channel_on_each_node_that_an_overlay_names(tmp_path: Path) -> None:
    spec = {"numNodes": 0, "channel": {"resourceClaimTemplate": {"name": "t"}}}
    domain = resource("ComputeDomain", "d", spec) | {"apiVersion": "resource.nvidia.com/v1beta1"}
    wanted = (domain, claiming("a", template="t"), claiming("b", template="t"))
    assert "devices of DeviceClass compute-domain-default-channel.nvidia.com" in refusals(plan(tmp_path, *wanted))
    channel = {"attributes": {"type": {"string": "channel"}, "id": {"int": 0}}}
    overlay = device_overlay("p5.48xlarge", "compute-domain.nvidia.com", 1, channel)
    assert bought(plan(tmp_path, overlay, *wanted)) == ["p5.48xlarge"] * 2


@pytest.mark.parametrize(("newer", "expected"), [("any", "g4dn.xlarge"), ("large", "g5.xlarge")])
def test_newest_device_class_serves_an_extended_resource(tmp_path: Path, newer: str, expected: str) -> None:
    classes = []
    for name, least in (("any", "1Gi"), ("large", "20Gi")):
        spec = {"selectors": selectors(memory_at_least(least)), "extendedResourceName": "example.com/gpu"}
        created = {"name": name, "creationTimestamp": f"2026-01-0{1 + (name == newer)}T00:00:00Z"}
        classes.append(resource("DeviceClass", name, spec) | {"metadata": created})
    assert bought(plan(tmp_path, *classes, claiming("p", **{"example.com/gpu": "1"}))) == [expected]


def test_daemon_imports_cel_dependencies_only_when_cel_is_imported() -> None:
    run = "import sys; from agent.cli import LazyCommandGroup; LazyCommandGroup().get_command(None, 'run')"
    code = f"{run}; print('rich' in sys.modules); import cel; print('rich' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["False", "True"]
