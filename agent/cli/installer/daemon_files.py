"""Gives commands on the user's computer access to the daemon's files, over SSH.

The daemon keeps its records (the history of costs, pods and dry runs) in files on its control-plane node. A command
such as `joinery history` cannot read them from another computer. So this module connects to one of the hosts that are
listed in the Git directory (joinery/, which `joinery install` writes), and copies the files or runs the command there.

The scripts run as root. Their `fact NAME COMMAND...` lines send a command's output back under that name; see
``collect_facts``.
"""

import io
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NoReturn

import click

from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.installer.git_directory_files import SETTINGS_FILE, check_same_cluster, read_hosts
from agent.cli.installer.hosts import collect_facts, read_leader_hostname, run_script_on
from agent.cli.installer.shared_settings import check_same_name_and_region
from agent.cli.printing import print_note
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.installation.install import InstallError
from agent.kube.raw_objects import uid_of_cluster
from agent.model.messages.quoting import quote_output
from agent.report.records import demand_record, history_record
from agent.report.records.jsonl_file import ROTATED_SUFFIX
from agent.settings import DEFAULT_PATH, Settings, SettingsError, parse, parse_document, read_document
from agent.ssh.errors import SshError

_IDENTIFY_SCRIPT: Final = f"""
fact hostname uname -n
fact settings cat {DEFAULT_PATH}
"""
_PACK_SCRIPT: Final = """
cd "$1" || exit; shift
echo; echo "joinery-records=$(ls -d -- "$@" 2>/dev/null | tar -czf - -T - 2>/dev/null | base64 -w 0)"
"""
"""Takes a directory and file names, and sends the files that exist as a tar.gz, in the fact "records".

tar does not follow symbolic links, so the daemon cannot make root read another file by leaving a link there.
"""
_RUN_SCRIPT: Final = """
exec 3>&1
errors=$(
  exec 2>&1
  out=$(/opt/joinery/venv/bin/joinery "$@")
  fact status echo $? >&3
  [ -z "$out" ] || fact out printf %s "$out" >&3
)
[ -z "$errors" ] || fact err printf %s "$errors"
"""
"""Runs `joinery`, and sends its exit code, stdout and stderr as the facts "status", "out" and "err".

A program may read JSON or a token from stdout, so that must not be mixed with stderr or with a login shell's output.
Descriptor 3 is the script's real stdout. The inner facts are sent there, so that $errors captures only stderr.
"""
_UPLOAD_SCRIPT: Final = """
PATH=$PATH:/usr/sbin
runuser -u joinery -- sh -c 'umask 077; cat >"$0.new" && mv "$0.new" "$0"' "$1"
"""
"""Writes stdin to a file as the daemon's user, so that a symbolic link cannot redirect it to root's files."""


class DaemonHost:
    """The host of the leading daemon, or else the first host that responds. All methods raise ``ClickException``.

    Every daemon keeps records, but only the leader's say why a node was launched.
    """

    def __init__(self, git_directory: Path, kubeconfig: str | None) -> None:
        with _as_click_exception():
            host = _choose_host(git_directory, kubeconfig)
        if host is None:
            raise click.ClickException(
                "this command needs the daemon's history files, but could not read them over SSH from any host in "
                f"{git_directory}/hosts; check your SSH access, or run the command with sudo on a control plane node"
            )
        # Only the cluster's name, the region and ``observe_record`` are the host's. All other settings are defaults.
        self._destination, self._settings = host
        print_note(f"note: this data comes from {self._destination}, in cluster {self._settings.cluster_name}")

    def with_fetched_records(self, *, only_history: bool = False) -> Settings:
        """Download the daemon's records, and return its settings with the path changed to that of the copies.

        The copies are deleted when the command ends. With ``only_history``, only the cost history is downloaded.
        """
        # ``observe_record`` is the path of the dry run's record. The other records are always in the same directory.
        dry_run_record = Path(self._settings.observe_record)
        records = [history_record.HISTORY_FILE_NAME]
        if not only_history:
            records += [demand_record.DEMAND_FILE_NAME, dry_run_record.name]
        file_names = []
        for record in records:
            file_names += [record, record + ROTATED_SUFFIX]

        with _as_click_exception():
            facts, output = collect_facts(self._destination, _PACK_SCRIPT, str(dry_run_record.parent), *file_names)

        local_directory = Path(click.get_current_context().with_resource(TemporaryDirectory(prefix="joinery-")))
        try:
            _extract_files(facts.get("records", b""), file_names, local_directory)
        except (tarfile.TarError, EOFError) as error:
            raise click.ClickException(
                f"{self._destination} did not send its records: {quote_output(output)}"
            ) from error
        return self._settings.model_copy(update={"observe_record": str(local_directory / dry_run_record.name)})

    def upload(self, file: Path) -> None:
        """Upload a file to the directory of the daemon's records."""
        target = Path(self._settings.observe_record).with_name(file.name)
        with _as_click_exception():
            run_script_on(self._destination, f"writing {target}", _UPLOAD_SCRIPT, str(target), stdin=file.read_bytes())

    def run_and_exit(self, *arguments: str) -> NoReturn:
        """Run `joinery` on the host with these arguments, print its output, and exit with its exit code."""
        with _as_click_exception():
            facts, output = collect_facts(self._destination, _RUN_SCRIPT, *arguments)
        if "status" not in facts:
            raise click.ClickException(f"{self._destination} did not send the command's result: {quote_output(output)}")
        if stdout := facts.get("out"):
            click.echo(stdout.decode(errors="replace"))
        if stderr := facts.get("err"):
            click.echo(stderr.decode(errors="replace"), err=True)
        raise click.exceptions.Exit(int(facts["status"]))


def _choose_host(git_directory: Path, kubeconfig: str | None) -> tuple[str, Settings] | None:
    """Return the SSH destination and settings of the leader's host, or else of the first that responds, or None."""
    settings_path = str(git_directory / SETTINGS_FILE)
    git_settings = read_document(settings_path)

    leader_hostname = ""
    # The records are needed most during an outage, so carry on without the API server, and do not wait for it.
    with (
        suppress(KubeError),
        KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig), throttle_retry_seconds=0) as api,
    ):
        check_same_cluster(git_directory, uid_of_cluster(api))
        leader_hostname = read_leader_hostname(api, parse(git_settings, settings_path).namespace)

    first_reachable = None
    for destination in read_hosts(git_directory):
        try:
            hostname, settings = _identify_host(destination, git_settings, settings_path)
        except SshError as error:
            print_note(f"note: {error}")
            continue
        if hostname == leader_hostname or not leader_hostname:
            return destination, settings
        if first_reachable is None:
            first_reachable = (destination, settings)
    return first_reachable


def _identify_host(destination: str, git_settings: dict[str, object], git_settings_path: str) -> tuple[str, Settings]:
    """Return a host's hostname, and those of its settings that locate the records.

    Raises ``SshError`` if it is unreachable or has no settings, and ``InstallError`` if it belongs to another cluster.
    """
    facts, _ = collect_facts(destination, _IDENTIFY_SCRIPT)
    if "settings" not in facts:
        raise SshError(f"{destination} has no {DEFAULT_PATH}")
    source = f"{destination}:{DEFAULT_PATH}"
    host_settings = parse_document(facts["settings"], source)
    check_same_name_and_region(git_settings, git_settings_path, host_settings, source)
    # Parse only what is needed, because a daemon of a later release may have settings that this release does not know.
    needed = {name: host_settings.get(name) for name in ("clusterName", "region", "observeRecord")}
    return facts["hostname"].decode(), parse(needed, source)


def _extract_files(tar_gz: bytes, file_names: list[str], directory: Path) -> None:
    """Write the archive's regular files with these names into the directory. Links and other names are ignored."""
    with tarfile.open(fileobj=io.BytesIO(tar_gz)) as tar:
        for member in tar:
            is_expected = member.name in file_names and member.isfile()
            if is_expected and (content := tar.extractfile(member)):
                (directory / member.name).write_bytes(content.read())


@contextmanager
def _as_click_exception() -> Iterator[None]:
    """Turn the expected errors into a ``ClickException``, which is printed without a traceback."""
    try:
        yield
    except (InstallError, SshError, SettingsError) as error:
        raise click.ClickException(str(error)) from error
