"""--context chooses the cluster, also for the commands that are printed."""

import shutil
from contextlib import closing

import click
import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from agent.cli.admin_kubeconfig import kubeconfig_option
from agent.cli.kubeconfig_options import _OPTIONS, echo, with_context
from agent.kube.kubeconfigs import connection
from agent.kube.kubeconfigs.context import PathWithContext
from tests.kube.install_server import InstallServer


def write_two_contexts(folder, server):
    """Write a kubeconfig whose current context cannot work, because its token is missing."""
    (folder / "live.token").write_text("of-live")
    document = {
        "current-context": "staging",
        "clusters": [{"name": "only", "cluster": server}],
        "users": [{"name": name, "user": {"tokenFile": f"{name}.token"}} for name in ("staging", "live")],
        "contexts": [{"name": name, "context": {"cluster": "only", "user": name}} for name in ("staging", "live")],
    }
    (folder / "config").write_text(yaml.safe_dump(document))
    return str(folder / "config")


@pytest.fixture
def config(tmp_path):
    with closing(InstallServer()) as server:
        [cluster] = yaml.safe_load(server.kubeconfig(tmp_path / "admin.conf").read_text())["clusters"]
        yield write_two_contexts(tmp_path, cluster["cluster"])


def commands_of(group):
    for name in group.list_commands(None):
        command = group.get_command(None, name)
        yield from commands_of(command) if isinstance(command, click.Group) else [command]


def test_every_command_with_a_kubeconfig_has_a_context():
    for command in commands_of(root):
        options = {option for parameter in command.params for option in parameter.opts}
        assert ("--kubeconfig" in options) == ("--context" in options), command.name


def test_the_token_is_that_of_the_chosen_context(config):
    assert connection.load(PathWithContext(config, "live")).authorization() == "Bearer of-live"


@pytest.mark.parametrize(
    "command", ["status", "cost", "plan", "explain pod/a", "pause", "replace a", "import node", "token list", "check"]
)
@pytest.mark.parametrize("context", ["life", ""])
def test_an_unknown_context_is_never_replaced_by_the_current_one(config, tmp_path, command, context):
    (tmp_path / "agent.yaml").write_text("clusterName: team\nregion: eu-west-1\nlistenAddress: none\n")
    environment = {"KUBECONFIG": config, "JOINERY_SETTINGS": str(tmp_path / "agent.yaml")}

    done = CliRunner().invoke(root, [*command.split(), "--context", context], env=environment)

    assert done.exit_code == 1
    assert f'no context "{context}"; it has live, staging' in done.output


@pytest.mark.parametrize(
    "line",
    [
        "--context life --kubeconfig {} workloads",
        "--kubeconfig={} --context=life import node",
        "--context live explain pod/a --context life --kubeconfig {}",
    ],
)
def test_both_options_may_come_before_the_command(config, tmp_path, line):
    (tmp_path / "agent.yaml").write_text("clusterName: team\nregion: eu-west-1\nlistenAddress: none\n")
    environment = {"JOINERY_SETTINGS": str(tmp_path / "agent.yaml")}
    done = CliRunner().invoke(root, [word.format(config) for word in line.split()], env=environment)
    assert 'no context "life"; it has live, staging' in done.output


@pytest.mark.parametrize(
    "marked",
    [
        "  kubectl@ -n shop delete pvc data  # destroys the volume's data",
        "kubectl@ get nodepools -o name | grep -q . || joinery import node@ | kubectl@ apply -f -",
        "to continue: `joinery resume@`, or `joinery\n  replace@ worker-1`",
        "joinery pause@\nkubectl@ get nodes\njoinery explain@ node/a",
        "for node in $(kubectl@ get nodes -o name); do kubectl@ cordon $node; done",
        "kubectl@ apply -f - <<'END'\nuserData: |\n  kubectl label node\nEND\njoinery token rotate@",
        "`joinery history`, `journalctl -u joinery -n 50` and “run kubectl get pods”",
        "joinery  status  $3",
    ],
)
def test_each_printed_command_for_the_cluster_gets_the_context(marked):
    with click.Context(root) as invocation:
        invocation.meta[_OPTIONS] = "--context live"
        assert with_context(marked.replace("@", "")) == marked.replace("@", " --context live")


def write_cluster(folder, name, *, current=True):
    """Write the kubeconfig of one cluster, which nothing connects to."""
    (folder / f"{name}.token").write_text(name)
    document = {
        "current-context": name if current else "",
        "clusters": [{"name": name, "cluster": {"server": f"https://{name}.invalid"}}],
        "users": [{"name": name, "user": {"tokenFile": f"{name}.token"}}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
    }
    (folder / name).write_text(yaml.safe_dump(document))
    return str(folder / name)


def test_of_several_files_the_first_with_a_current_context_chooses_it_as_for_kubectl(tmp_path):
    files = [write_cluster(tmp_path, name, current=name != "old") for name in ("old", "staging", "live")]

    access = connection.load(":".join(files))

    assert (access.server, access.authorization()) == ("https://staging.invalid", "Bearer staging")


@pytest.mark.parametrize(("default", "is_named"), [("other", True), ("same", False), ("missing", False)])
def test_printed_commands_name_a_kubeconfig_if_the_default_one_leads_elsewhere(tmp_path, default, is_named):
    live = write_cluster(tmp_path, "live")
    write_cluster(tmp_path, "other")
    shutil.copy(live, tmp_path / "same")

    @click.command
    @kubeconfig_option
    def advise(**_):
        echo("kubectl delete node a")

    done = CliRunner().invoke(advise, ["--kubeconfig", live], env={"KUBECONFIG": str(tmp_path / default)})

    assert done.output == f"kubectl{f' --kubeconfig {live}' * is_named} delete node a\n"
