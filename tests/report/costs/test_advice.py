"""The steps of `joinery cost`: what each saves, which objects it edits, and the commands that it prints."""

import json
import re
import shlex

import pytest
from msgspec.structs import replace

from agent.aws.ebs_and_ipv4_prices import estimate_ebs_and_ipv4_cost
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.core.forecast.fixed_workers.declared_needs.all_needs import with_declared_needs
from agent.core.forecast.fixed_workers.declared_needs.memory_requests import FirstContainer
from agent.core.forecast.fixed_workers.edited_cluster import EditedCluster
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.state.cluster import ClusterState
from agent.manifests import parse_node_pool
from agent.model import names
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import ClosedWindow, DisruptionBudget, Service, Taint
from agent.model.scheduling_constraints import Requirement
from agent.report.costs import advice_json, advice_text, shared_phrases, step_script
from tests.build import ZONE_A, ZONE_C, amounts, meta, pool
from tests.docs.pages import ROOT, Page
from tests.report.costs.advice_helpers import LIKE_WORKERS, MEDIUM, Team, own_report, replica, screen_of, steps


def patches(report, name):
    """Return the patches among a step's commands, by the name of their object."""
    commands = [list(one.words) for one in step_script.commands(report, steps(report)[name]) if not one.stdin]
    return {words[3]: json.loads(words[words.index("-p") + 1]) for words in commands if words[1] == "patch"}


def test_steps_that_save_money_are_listed_largest_first_each_with_its_edit():
    team = Team()
    team.worker("a")
    team.run("web", "a")
    report = team.report()

    gains = [(step.name, round(step.saving / 1e6)) for step in report.advice.further]

    assert (report.advice.first.saving, gains) == (0, [("spot", 34), ("close", 33), ("graviton", 10), ("families", 5)])
    *_, operation = patches(report, "families")["workers"]
    assert operation == {"op": "replace", "path": "/spec/template/spec/requirements/0/values", "value": ["t3", "t3a"]}
    assert step_script.commands(report, steps(report)["families"])[-1].line == "joinery replace a"
    assert "The savings overlap." in "\n".join(screen_of(report))


def test_bill_and_first_step_are_printed_before_later_steps_are_computed():
    team = Team()
    team.worker("a")
    team.worker("b")
    team.run("web", "a")
    begun = []
    report = team.report()
    report = replace(report, advice=replace(report.advice, on_progress=begun.append))

    assert "2 workers" in next(advice_text.format_bill(report))
    assert not begun
    lines = advice_text.format_advice(report)
    assert any(line.startswith("Save ") for line in lines)
    assert set(begun) == {"first"}
    assert list(lines)
    assert "spot" in begun


def test_close_step_covers_exactly_the_nodepools_that_could_run_the_pods():
    team = Team()
    team.worker("a")
    team.run("web", "a")
    team.pools["general"] = pool("general", requirements=LIKE_WORKERS)
    team.pools["gpu"] = pool("gpu", taints=(Taint("gpu", "NoSchedule"),))
    report = team.report()

    assert sorted(patches(report, "close")) == ["general", "workers"]


def test_moving_pods_into_a_nodepool_with_closing_hours_is_listed_as_a_drawback():
    team = Team()
    team.worker("a")
    team.run("web", "a")
    assert team.report(price=4 * MEDIUM).advice.first.removal.drawbacks == ()

    team.pools["workers"] = replace(team.pools["workers"], closed=(ClosedWindow("0 0 29 2 *", 3600),))

    [clause] = team.report(price=4 * MEDIUM).advice.first.removal.drawbacks
    assert clause.startswith("pods run in NodePool workers, and may be down during that NodePool's scheduled shutdown")


def test_no_step_evicts_a_pod_with_empty_dir_data_from_a_joinery_node():
    assert steps(own_report(replica("db"))).keys() == {"first", "spot", "close"}
    assert steps(own_report(replica("db", empty_dir="data"))).keys() == {"first"}


def test_a_node_that_is_being_terminated_is_not_among_the_workers_that_remain():
    report = own_report(replica("a"), replica("b"))
    ending, staying = report.snapshot.claims
    ending = replace(ending, meta=replace(ending.meta, deleted_at=report.snapshot.now))
    report = replace(report, snapshot=replace(report.snapshot, claims=(ending, staying)))

    assert shared_phrases.describe_remaining_workers(report, report.advice.first) == "You would then have 1 worker."


def test_no_savings_are_predicted_for_nodes_that_joinery_would_not_replace():
    pods = [replica(name) for name in ("web", "api", "shop")]
    services = [
        Service(meta(name, namespace="default"), "Service", (Requirement("app", "In", (name,)),))
        for name in ("api", "shop")
    ]
    free, held = own_report(*pods), own_report(*pods, services=tuple(services))

    assert steps(held)["spot"].saving == steps(own_report(pods[0]))["spot"].saving < steps(free)["spot"].saving
    assert steps(held)["close"].saving == steps(free)["close"].saving, "closing takes single replicas down"
    assert "blocked for 2 nodes, so no saving is counted there" in "\n".join(screen_of(held))
    for never in ({"consolidation_policy": "WhenEmpty"}, {"consolidate_after_seconds": None}):
        assert steps(own_report(*pods, of_pool=never)).keys() == {"first", "close"}
    assert steps(own_report(*pods, of_pool={"budgets": (DisruptionBudget(nodes="0"),)})).keys() == {"first"}


def test_share_step_lets_tainted_workers_run_each_others_pods_unless_they_have_data():
    team = Team()
    for name in ("auth", "chat", "queue"):
        team.worker(name, is_tainted=True)
    team.run("auth", "auth")
    team.run("chat", "chat")
    team.run("queue", "queue", kind="StatefulSet", empty_dir="data")
    report = team.report()

    share = steps(report)["share"]

    assert share.saving == MEDIUM
    assert patches(report, "share").keys() == {"auth", "chat"}
    tolerations = [{"key": "domain", "value": name} for name in ("auth", "chat")]
    spec = {"nodeSelector": {"domain": None}, "tolerations": tolerations}
    assert patches(report, "share")["auth"] == {"spec": {"template": {"spec": spec}}}
    for step in steps(report).values():
        assert "queue" not in " ".join(one.line for one in step_script.commands(report, step)), (
            "a restart would lose its data"
        )


def test_share_step_puts_no_workload_on_t_instances_that_did_not_use_them_before():
    team = Team()
    for name in ("auth", "chat"):
        team.worker(name, is_tainted=True)
        team.run(name, name)
    team.worker("large")
    team.run("shop", "large")
    shared = steps(team.report())["share"].edit
    cluster = ClusterState.of(shared.snapshot)

    def places(name):
        [pod] = (one for one in shared.snapshot.pods if one.meta.name == f"{name}-0")
        pools = [one.name for one in shared.snapshot.pools if may_run_in(pod, one)]
        return pools, [node.name for node in shared.snapshot.nodes if pod_fits_node(cluster, pod, node)]

    assert places("shop") == (["workers"], ["large"])
    assert places("auth") == (["auth", "chat", "workers", "shared"], ["auth", "chat", "large"])
    [manifest] = shared.manifests
    assert parse_node_pool(manifest).taints == shared.snapshot.pools[-1].taints


def team_with_dedicated_workers():
    team = Team()
    for name in ("auth", "chat"):
        team.worker(name, is_tainted=True)
        team.run(name, name)
    return team


@pytest.mark.parametrize("taints", [(), (Taint("ci", "NoSchedule", "untrusted"),)])
def test_share_step_adds_its_own_nodepool_if_the_user_has_one_named_shared(taints):
    team = team_with_dedicated_workers()
    team.pools["shared"] = pool("shared", taints=taints, requirements=LIKE_WORKERS)

    edit = steps(team.report())["share"].edit

    assert [manifest["metadata"]["name"] for manifest in edit.manifests] == ["shared-2"]
    assert {toleration.key for one in edit.snapshot.pods for toleration in one.tolerations} == {"domain"}


@pytest.mark.parametrize("users_pools", [[], ["shared"]])
def test_share_step_reuses_the_nodepool_that_it_has_added_before(users_pools):
    team = team_with_dedicated_workers()
    team.pools |= {name: pool(name, requirements=LIKE_WORKERS) for name in users_pools}
    added = steps(team.report())["share"].edit.snapshot.pools[-1]
    team.pools[added.name] = added

    assert not steps(team.report())["share"].edit.manifests


def test_a_single_replica_with_data_in_an_empty_dir_is_neither_moved_nor_restarted():
    team = Team()
    for name in "abc":
        team.worker(name)
    team.run("db", "a", memory="0", empty_dir="data")
    team.run("web", "b", "b", empty_dir="data")
    team.run("api", "c")
    report = team.report(price=4 * MEDIUM)

    assert report.advice.first.removal.keep_reasons["a"][1].startswith(
        "pod shop/db-0 seems to keep data in the emptyDir data;"
    )
    assert report.advice.first.removal.nodes == ("b", "c")
    assert [one.workload.key for one in assess_workloads(report.snapshot) if one.data.is_lost_on_eviction] == [
        "shop/db"
    ]
    containers = dict.fromkeys(team.workloads, FirstContainer("main"))
    assert not with_declared_needs(report.advice.first.edit, ["a"], containers).changed_workload_uids


def test_a_single_store_without_a_volume_is_neither_moved_nor_restarted():
    team = Team()
    team.worker("a")
    team.worker("b")
    team.run("queue", "a", memory="0", kind="StatefulSet", data_store_evidence="port 6379")
    team.run("api", "b")
    first = team.report(price=4 * MEDIUM).advice.first

    assert first.removal.nodes == ("b",)
    assert (
        "(it has port 6379); if that is only a cache: `kubectl annotate statefulset"
        in first.removal.keep_reasons["a"][1]
    )
    assert not with_declared_needs(
        first.edit, ["a"], dict.fromkeys(team.workloads, FirstContainer("main"))
    ).changed_workload_uids


def test_no_nodepool_closes_or_uses_spot_for_a_single_data_store_without_a_volume():
    service = Service(meta("queue", namespace="default"), "Service", (Requirement("app", "In", ("queue",)),))
    report = own_report(replica("web"), replica("queue", data_store_evidence="port 6379"), services=(service,))
    assert steps(report).keys() == {"first"}


def test_stateful_pods_are_excluded_from_spot_or_their_nodepool_gets_no_spot():
    def with_database(**fields):
        team = Team()
        team.worker("a")
        team.run("web", "a", memory="3Gi")
        team.worker("b")
        team.run("db", "b", memory="3Gi", kind="StatefulSet", **fields)
        return team.report()

    report = with_database()
    assert steps(report)["spot"].removal.nodes == ("a",)
    assert '"operator": "NotIn", "values": ["spot"]' in json.dumps(patches(report, "spot")["db"])
    assert "spot" not in steps(with_database(operator="uid-of-an-operators-object"))


def test_replicas_get_a_spread_constraint_where_smaller_nodes_would_gather_them():
    team = Team()
    team.worker("a")
    team.worker("c", ZONE_C)
    team.run("web", "a", "c")
    report = team.report(price=4 * MEDIUM)

    first = report.advice.first

    assert (first.has_declared_needs, sorted(launch.zone for launch in first.removal.launches)) == (
        True,
        [ZONE_A, ZONE_C],
    )
    [rule] = patches(report, "first")["web"]["spec"]["template"]["spec"]["topologySpreadConstraints"]
    assert (rule["topologyKey"], rule["minDomains"], rule["whenUnsatisfiable"]) == (names.ZONE, 2, "DoNotSchedule")
    assert "with edits to 1 workload:" in "\n".join(screen_of(report))


@pytest.mark.parametrize("zone", [ZONE_A, ZONE_C])
def test_a_workload_that_an_autoscaler_may_scale_gets_no_spread_constraint(zone):
    def edited(autoscaled):
        team = Team()
        team.worker("a")
        team.worker("b", zone)
        team.run("web", "a", "b")
        report = team.report(price=4 * MEDIUM, autoscaled=autoscaled)
        return "topologySpread" in json.dumps(advice_json.document(report))

    assert edited(frozenset({("Deployment", "other", "web")}))
    assert not edited(frozenset({("Deployment", "shop", "web")}))
    assert not edited(None), "the autoscalers are not known"


def test_the_details_say_that_the_bill_leaves_out_the_control_plane():
    team = Team()
    team.worker("a")
    assert "control plane" not in " ".join(screen_of(team.report(), is_verbose=True))
    labels = team.nodes[0].meta.labels | {names.CONTROL_PLANE: ""}
    team.nodes.append(replace(team.nodes[0], meta=meta("control", labels=labels)))

    lines = screen_of(team.report(), is_verbose=True)

    assert lines[0].startswith("1 worker in ap-northeast-2 costs $38 a month")
    assert lines[2] == "This excludes the control plane ($38), which the status includes."


def test_free_capacity_on_joinery_nodes_counts_for_fixed_workers_pods_or_consolidation_not_both():
    def spot_step(*pods, **fields):
        return steps(own_report(*pods, **fields))["spot"]

    team = Team()
    team.worker("a")
    team.run("api", "a", memory="3Gi")
    web = replace(replica("web"), requests=amounts("100m", "6Gi"))

    beside_fixed = spot_step(web, fixed=team)

    assert (beside_fixed.removal.nodes, beside_fixed.removal.launches) == (("a",), ())
    assert {pod for launch in beside_fixed.replaced.after for pod in launch.pods} == {"default/web", "shop/api-0"}
    assert beside_fixed.managed_nodes_saving < spot_step(web).managed_nodes_saving


def charts(workers="a", apps=6, used_mib=700):
    """Return a team whose workloads request no memory, and what its pods use."""
    team = Team()
    for name in workers:
        team.worker(name)
    for number in range(apps):
        team.run(f"app-{number}", workers[number % len(workers)], memory="0")
    return team, {one.key: used_mib << 20 for one in team.pods}


def requests(report):
    """Return the request that the first step writes for each workload."""
    commands = (list(one.words) for one in step_script.commands(report, report.advice.first))
    return {words[4]: words[-2].rpartition("=")[2] for words in commands if words[1] == "set"}


def test_a_guess_is_called_an_estimate_and_never_written_as_a_request():
    team, _ = charts("ab", apps=20)
    report = team.report(price=4 * MEDIUM)

    lines = screen_of(report)

    assert "This assumes 200 MiB each for 20 pods without a memory request." in lines
    assert "set resources" not in json.dumps(advice_json.document(report))
    assert max(map(len, lines)) <= 100


def test_usage_that_the_daemon_cannot_measure_is_set_as_requests_one_workload_at_a_time():
    team, used = charts("abc")
    report = team.report(measured=MeasuredUsage.of(used, {}), lacks_metrics_api=True)

    assert len(report.advice.first.removal.nodes) == 1
    assert requests(report) == {f"app-{number}": "896Mi" for number in range(6)}
    assert [one.words[1] for one in step_script.commands(report, report.advice.first)][:-1] == [
        "set",
        "rollout",
    ] * 6
    assert "6 pods use more memory than they request. The daemon needs" in " ".join(screen_of(report))


def test_usage_that_the_daemon_measures_needs_no_edit_and_counts_at_its_peak():
    team, used = charts("abc")
    team.seen = {"used_memory": used}
    report = team.report(measured=MeasuredUsage.of(used, {}))
    assert (len(report.advice.first.removal.nodes), requests(report)) == (1, {})

    peaks = with_used_memory(
        replace(report.snapshot, used_memory=dict.fromkeys(used, 1100 << 20))
    ).in_process_state.peak_memory
    team.seen |= {"configmap": StateConfigMap(peak_memory=peaks)}
    assert team.report(measured=MeasuredUsage.of(used, {})).advice.first.removal.nodes == ()


def test_a_leaking_replica_does_not_set_the_request_of_the_others():
    team, used = charts("abc", apps=3)
    team.run("web", "a", "a", "a", memory="0")
    used |= {"shop/web-0": 100 << 20, "shop/web-1": 100 << 20, "shop/web-2": 1500 << 20}
    edit = team.report(measured=MeasuredUsage.of(used, {})).advice.first.edit
    plain = EditedCluster(replace(edit.snapshot, pods=tuple(team.pods)), edit.facts)

    commands = with_declared_needs(plain, "a", dict.fromkeys(team.workloads, FirstContainer("main"))).commands

    assert [command[-1] for command in commands if "web" in command] == ["--requests=memory=128Mi"]


def test_cost_shows_what_metrics_server_would_save_through_a_lower_minimum_node_memory():
    team, used = charts(apps=2)
    floor = Requirement(names.INSTANCE_MEMORY, "Gt", ("8191",))
    team.pools["workers"] = replace(team.pools["workers"], requirements=(*LIKE_WORKERS, floor))
    facts = {
        "measured": MeasuredUsage.of(used, {}),
        "lacks_metrics_api": True,
        "min_memory_mib_with_metrics": {"workers": 4096},
    }

    lines = screen_of(team.report(price=2 * MEDIUM, **facts))

    assert "No fixed worker can currently be removed safely to save money." in lines
    assert "With metrics-server, you would save about $38 a month." in lines
    assert [line for line in lines if "install github.com/kubernetes-sigs/metrics-server" in line]


def test_disks_are_priced_by_type_size_speed_and_region():
    def monthly(region, **volume):
        return round(estimate_ebs_and_ipv4_cost(region, [volume], 0).disks * 730 / 1e9, 2)

    assert monthly("ap-northeast-2", VolumeType="gp3", Size=100, Iops=3000, Throughput=125) == 9.12
    assert monthly("us-east-1", VolumeType="gp3", Size=100, Iops=4000, Throughput=225) == 8 + 5 + 4
    assert monthly("us-east-1", VolumeType="gp2", Size=100, Iops=300) == 10


def test_drained_worker_is_reported_and_excluded_from_new_savings():
    team = Team()
    for name in ("a", "b", "old"):
        team.worker(name)
    team.run("web", "a")
    old = team.nodes.pop()
    about = replace(old.meta, labels=old.meta.labels | {names.REPLACE_LABEL: names.REPLACE_DRAINED})
    team.nodes.append(replace(old, meta=about, unschedulable=True))
    report = team.report()

    assert not any("old" in step.removal.nodes for step in steps(report).values())
    assert report.advice.first.saving == MEDIUM
    lines = screen_of(report)
    assert any(line.startswith("1 drained instance still runs, costing $38 a month.") for line in lines)
    assert [line for line in lines if "joinery " in line] == ["  joinery replace old"]
    assert "You would then have 1 worker." in screen_of(report, is_verbose=True)


def two_caches(**second):
    """Return a team whose two large workers each have a cache, beside a worker with a real database."""
    team = Team()
    for name in ("a", "b", "c"):
        team.worker(name)
    team.run("cart", "a", empty_dir="data")
    team.run("sessions", "b", **second or {"data_store_evidence": "port 6379", "has_data_store_port": True})
    team.run("db", "c", empty_dir="data")
    return team


@pytest.mark.parametrize("second", [{}, {"host_folder": "/srv/cache"}])
def test_savings_blocked_by_suspected_data_are_shown_and_the_printed_command_unblocks_them(second):
    team, facts = two_caches(**second), {"price": 4 * MEDIUM, "data_messages": {"c": "its disk outlives the instance"}}
    report = team.report(**facts)
    lines = screen_of(report)

    assert "Save $304 a month by evicting these workloads, which may have data." in lines
    assert not [line for line in lines if "No fixed worker" in line or "shop/db" in line]
    assert lines[-2:] == ["Next, after you decide about that data:", "  joinery cost"]
    assert names.DISPOSABLE not in json.dumps(advice_json.document(report)["steps"]), "no script gives data up"
    first, second = (shlex.split(line) for line in lines if line.lstrip().startswith("kubectl "))
    (*lead, cart, mark, _), (*_, sessions, _, _) = first, second
    assert lead == ["kubectl", "annotate", "deployment", "-n", "shop"]
    assert (
        "of Deployment shop/cart, at its next eviction:" in lines[[*map(str.strip, lines)].index(shlex.join(first)) - 1]
    )
    for uid, one in team.workloads.items():
        if one.meta.name in {cart, sessions}:
            team.workloads[uid] = replace(one, meta=replace(one.meta, annotations=dict([mark.split("=")])))

    followed = team.report(**facts)
    assert (followed.advice.first.saving, followed.saving_blocked_by_data) == (report.saving_blocked_by_data, 0)
    assert screen_of(followed)[-2:] == ["Next:", "  joinery cost --step first >first.sh"]


def test_manuals_example_of_suspected_data_matches_the_output():
    team = Team()
    for name in ("worker-1", "worker-2"):
        team.worker(name)
    team.run("cart", "worker-1", empty_dir="data", empty_dir_paths="/data")
    lines = screen_of(team.report(price=4 * MEDIUM, data_messages={"worker-2": "its disk outlives the instance"}))
    assert Page(ROOT / "docs/start/cost.md").blocks("text")[0] in "\n".join(lines)


def test_suspected_data_is_also_shown_for_the_worker_that_remains_for_other_pods():
    team = Team()
    for node, cache in (("a", "cart"), ("b", "sessions")):
        team.worker(node)
        team.run(cache, node, empty_dir="data")
    report = team.report()
    text = " ".join(screen_of(report))

    needed, spare = re.findall(
        r"On \w( \(may be removable instead of a worker listed above\))?:.*?-n shop (\w+) ", text
    )
    assert (needed[0], spare[0]) == ("", " (may be removable instead of a worker listed above)")
    assert {needed[1], spare[1]} == {"cart", "sessions"}
    assert list(advice_json.document(report)["heldBackByData"]["workloads"]) == [f"Deployment shop/{needed[1]}"]


def test_before_installation_the_next_step_is_deciding_on_data_unless_a_worker_is_removable():
    team, facts = two_caches(), {"price": 4 * MEDIUM, "data_messages": {"c": "its disk outlives the instance"}}
    preview = {"is_preview": True, "setup_hint": "Next: `joinery install`"}
    assert screen_of(replace(team.report(**facts), **preview))[-2] == "Next, after you decide about that data:"
    team.worker("empty")
    assert screen_of(replace(team.report(**facts), **preview))[-1] == "  joinery install"


def test_marking_data_as_disposable_is_not_suggested_if_it_saves_nothing():
    team = Team()
    team.worker("a")
    team.run("cart", "a", empty_dir="data")
    assert names.DISPOSABLE not in " ".join(screen_of(team.report()))


def test_the_screen_and_the_script_name_what_is_interrupted_and_which_edits_a_tool_owns():
    team = Team()
    team.worker("a")
    team.worker("c", ZONE_C)
    for name in ("web", "api", "plain"):
        team.run(name, "a", "c")
    team.run("db", "a", kind="StatefulSet")
    uids = {one.meta.name: uid for uid, one in team.workloads.items()}
    report = replace(team.report(price=4 * MEDIUM), tools={uids["web"]: "Helm", uids["api"]: "Flux"})

    screen, script = screen_of(report), "\n".join(step_script.script(report, report.advice.first))

    assert "  Restarted by the edits: shop/api (Flux), shop/plain, shop/web (Helm)" in screen
    assert "  Down while rescheduled: shop/db" in screen
    assert [line for line in screen if "joinery " in line] == ["  joinery cost --step first >first.sh"]
    for words in (
        "# Helm manages shop/web.",
        "# Flux manages shop/api, and may undo",
        "# Down while rescheduled: shop/db",
    ):
        assert words in script
    assert script.endswith("\njoinery replace a c")
