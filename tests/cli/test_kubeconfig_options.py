"""--context chooses the cluster, also for the commands that are printed."""

import shutil
from contextlib import closing

import click
import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from agent.cli.admin_kubeconfig import kubeconfig_option
from agent.cli.kubeconfig_options import echo
from agent.cli.options import settings_option
from agent.kube.kubeconfigs import connection
from agent.kube.kubeconfigs.context import PathWithContext
from agent.model.messages.quoting import shell_quote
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
    assert f'context "{context}" was not found; the contexts that it defines are: "live", "staging"' in done.output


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
    assert 'context "life" was not found; the contexts that it defines are: "live", "staging"' in done.output


def advised(text, *options, **environment):
    """Return what a command with these options prints of a text."""

    @click.command
    @settings_option
    @kubeconfig_option
    def advise(**_):
        click.get_current_context().command = root
        echo(text, nl=False)

    return CliRunner().invoke(advise, options, env=environment, catch_exceptions=False).output


@pytest.mark.parametrize(
    "marked",
    [
        "  kubectl@ -n shop delete pvc data",
        "kubectl@ get nodepools -o name | grep -q . || joinery import node@ | kubectl@ apply -f -",
        "joinery pause@\nkubectl@ get nodes\njoinery explain@ node/a\njoinery token rotate@",
        "kubectl@ cordon $(kubectl@ get nodes -o name) && kubectl@ annotate node a 'b=c | kubectl d'",
        "journalctl -u joinery -n 50\nit says “to see: `kubectl get pods`”, and so on with kubectl get",
        "joinery  status  $3",
    ],
)
def test_each_printed_command_for_the_cluster_gets_the_context(marked, tmp_path):
    printed = advised(marked.replace("@", ""), "--context", "live", KUBECONFIG=write_cluster(tmp_path, "live"))
    assert printed == marked.replace("@", " --context live")


def test_command_inside_message_is_printed_on_its_own_line():
    assert advised("paused; to continue: `joinery resume`") == "paused; to continue:\n  joinery resume"


COMMANDS = "kubectl get nodes\njoinery replace a\naws ec2 describe-instances\nsh first.sh"


def test_printed_commands_repeat_kubeconfig_and_aws_profile_variables(tmp_path):
    (tmp_path / ".kube").mkdir()
    shutil.copy(write_cluster(tmp_path, "other"), tmp_path / ".kube/config")
    live = write_cluster(tmp_path, "live")

    assert advised(COMMANDS, HOME=str(tmp_path), KUBECONFIG=str(tmp_path / "other")) == COMMANDS
    assert advised(COMMANDS, HOME=str(tmp_path), KUBECONFIG=live, AWS_PROFILE="my team").splitlines() == [
        f"KUBECONFIG={shell_quote(live)} kubectl get nodes",
        f"AWS_PROFILE='my team' KUBECONFIG={shell_quote(live)} joinery replace a",
        "AWS_PROFILE='my team' aws ec2 describe-instances",
        f"AWS_PROFILE='my team' KUBECONFIG={shell_quote(live)} sh first.sh",
    ]


def test_printed_commands_repeat_settings_option_for_another_cluster(tmp_path):
    live, settings = write_cluster(tmp_path, "live"), tmp_path / "agent.yaml"
    settings.write_text(yaml.safe_dump({"clusterName": "live", "region": "eu-west-1", "kubeconfig": live}))

    assert advised(COMMANDS, "--settings", str(settings), KUBECONFIG=live) == COMMANDS
    printed = advised(COMMANDS, "--settings", str(settings), KUBECONFIG=write_cluster(tmp_path, "other"))
    assert printed.splitlines()[:2] == [
        shell_quote("kubectl", "--kubeconfig", live, "get", "nodes"),
        shell_quote("joinery", "replace", "--settings", str(settings), "--kubeconfig", live, "a"),
    ]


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


def test_first_kubeconfig_file_with_current_context_wins_as_in_kubectl(tmp_path):
    files = [write_cluster(tmp_path, name, current=name != "old") for name in ("old", "staging", "live")]

    access = connection.load(":".join(files))

    assert (access.server, access.authorization()) == ("https://staging.invalid", "Bearer staging")


@pytest.mark.parametrize(("default", "is_named"), [("other", True), ("same", False), ("missing", False)])
def test_printed_commands_name_kubeconfig_if_default_points_to_another_cluster(tmp_path, default, is_named):
    live = write_cluster(tmp_path, "live")
    write_cluster(tmp_path, "other")
    shutil.copy(live, tmp_path / "same")

    printed = advised("kubectl delete node a", "--kubeconfig", live, KUBECONFIG=str(tmp_path / default))

    assert printed == f"kubectl{f' --kubeconfig {shell_quote(live)}' * is_named} delete node a"
