"""`joinery install`: its dry run, and the hourly price cap that it computes and prints."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from agent.cli import root
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_items
from agent.model import names
from agent.sim.apiserver import ApiServer


@pytest.fixture
def api(tmp_path: Path) -> Iterator[KubeApi]:
    with (
        ApiServer(tmp_path) as server,
        KubeApi.from_kubeconfig(str(server.write_kubeconfig(tmp_path / "admin.conf"))) as connection,
    ):
        yield connection


def install(folder: Path, *words: str) -> Result:
    where = ["--kubeconfig", str(folder / "admin.conf"), "--settings", str(folder / "agent.yaml")]
    done = CliRunner().invoke(root, ["install", *where, *words])
    assert done.exit_code == 0, done.output
    return done


def add_nodes(api: KubeApi, number: int, labels: dict[str, str]) -> None:
    for index in range(number):
        status = {"capacity": {"cpu": "4", "memory": "16Gi"}}
        api.create(api_paths.nodes(), {"metadata": {"name": f"n{index}", "labels": labels}, "status": status})


def test_a_dry_run_names_every_object_as_the_real_run_does_and_changes_nothing(api: KubeApi, tmp_path: Path) -> None:
    foreseen = install(tmp_path, "--dry-run").stdout.splitlines()

    assert not list_items(api, api_paths.crds())
    assert "role.rbac.authorization.k8s.io/joinery in kube-system would be created" in foreseen
    done = install(tmp_path).stdout.splitlines()
    assert [(line.split()[0], line.split()[-1]) for line in foreseen] == [tuple(line.split()) for line in done]
    assert {line.split()[-1] for line in install(tmp_path, "--dry-run").stdout.splitlines()} == {"unchanged"}


@pytest.mark.parametrize(
    ("number", "labels", "cap"),
    [(2, {}, 5), (20, {names.INSTANCE_TYPE: "m5.xlarge"}, 12), (20, {}, 13)],
    ids=["a small cluster", "20 times $0.192", "nodes without a type, by their size"],
)
def test_the_first_cap_is_three_times_what_the_cluster_costs_and_at_least_five_dollars(
    api: KubeApi, tmp_path: Path, number: int, labels: dict[str, str], cap: int
) -> None:
    add_nodes(api, number, labels)

    done = install(tmp_path, "--print-cap", "us-east-1")

    assert done.stdout == f"{cap}\n"
    assert f"for {number} nodes" in done.stderr
    assert not list_items(api, api_paths.crds())


@pytest.mark.usefixtures("api")
@pytest.mark.parametrize(
    ("more", "told"), [("maxPricePerHour: 7", "may cost at most $7.00/h"), ("", "add `maxPricePerHour: 5` to")]
)
def test_install_prints_price_cap_or_suggests_one(tmp_path: Path, more: str, told: str) -> None:
    (tmp_path / "agent.yaml").write_text(f"clusterName: team\nregion: us-east-1\n{more}\n")
    assert told in install(tmp_path).stderr
