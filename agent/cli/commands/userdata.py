"""`joinery userdata render`: prints exactly the userData that an instance of an EC2NodeClass gets, for debugging.

The userData is rendered from three inputs: the EC2NodeClass, the daemon's settings, and the *join facts*, which are
what `kubeadm join` must know about the cluster, such as its endpoint, CA and version. The class and the facts come from
the cluster, or from files. With files for both, the command works offline, and cannot check whether the cluster pulls
images from ECR, which also changes the userData.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import msgspec

from agent.cli.click_group import FullSummaryGroup
from agent.cli.file_arguments import read_documents, read_text
from agent.cli.kubeconfig_options import daemon_kubeconfig_option
from agent.cli.options import settings_option
from agent.join import ecr_credential_provider
from agent.join.cluster_info import JoinFacts, parse_facts, read_facts_for_settings
from agent.join.errors import JoinError, UserDataRenderError
from agent.join.userdata import RenderOptions, render_options, render_user_data
from agent.join.userdata_formats import extract_boot_script
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.manifests import ParsedNodeClass, parse_node_class
from agent.manifests.userdata_checks.cloud_init import pack_user_data
from agent.settings import SettingsError, load

_KIND = "EC2NodeClass"


@click.group(name="userdata", cls=FullSummaryGroup)
def userdata() -> None:
    """Show the userData that bootstraps an instance as a node."""


@userdata.command(name="render")
@click.argument("name", metavar="[NODECLASS]", required=False)
@click.option("-f", "--filename", metavar="FILE", help="Read the EC2NodeClass from this manifest.")
@click.option(
    "--facts",
    "facts_file",
    metavar="FILE",
    help="Read the parameters that a node needs to join the cluster from this JSON file, instead of from the cluster.",
)
@click.option("--script", is_flag=True, help="Print only Joinery's script, as it runs once it is unpacked.")
@settings_option
@daemon_kubeconfig_option
def render_command(
    *,
    name: str | None,
    filename: str | None,
    facts_file: str | None,
    script: bool,
    settings: str,
    kubeconfig: str | None,
) -> None:
    """Print the userData of an EC2NodeClass, byte for byte. It contains no token.

    For cloud-init, the userData is mostly gzip data, which is decompressed if the output is a terminal. The
    EC2NodeClass is read from the cluster, or from a file with -f. With both -f and --facts, no cluster is needed.

    Exit codes: 0 success, 1 it could not be rendered, 64 usage error.
    """
    if name is None and filename is None:
        raise click.UsageError("specify an EC2NodeClass in the cluster, or a manifest with -f")
    with _as_click_errors():
        if filename is not None and facts_file is not None:
            facts = parse_facts(read_text(facts_file))
            user_data = _render_class(_class_from_file(filename, name), facts, _load_render_options(settings))
        else:
            user_data = _render_with_cluster(name, filename, facts_file, settings, kubeconfig)
        _print_user_data(user_data, only_script=script)


def _render_with_cluster(
    name: str | None, filename: str | None, facts_file: str | None, settings_path: str, kubeconfig: str | None
) -> str:
    """Return the userData. The class and the join facts come from the cluster, unless a file is named for them."""
    settings = load(settings_path)
    facts = parse_facts(read_text(facts_file)) if facts_file is not None else None
    with KubeApi.from_kubeconfig(kubeconfig or settings.kubeconfig) as api:
        if filename is not None:
            node_class = _class_from_file(filename, name)
        else:
            node_class = _class_from_cluster(api, name or "")
        if facts is None:
            facts = read_facts_for_settings(api, settings)
        # The userData also depends on whether the cluster pulls images from ECR.
        facts = ecr_credential_provider.with_ecr_usage(facts, ecr_credential_provider.read_ecr_usage(api))
        return _render_class(node_class, facts, _load_render_options(settings_path))


def _print_user_data(user_data: str, *, only_script: bool) -> None:
    if only_script:
        click.echo(extract_boot_script(user_data), nl=False)
    elif sys.stdout.isatty():
        click.echo(user_data, nl=False)
    else:
        click.echo(pack_user_data(user_data), nl=False)  # the bytes that EC2 gets, which may be gzip


@contextmanager
def _as_click_errors() -> Iterator[None]:
    try:
        yield
    except (JoinError, KubeError, SettingsError) as error:
        raise click.ClickException(str(error)) from error


def _load_render_options(settings_path: str) -> RenderOptions:
    """Return the userData options from the settings file, or the defaults if there is no such file."""
    return render_options(load(settings_path)) if Path(settings_path).exists() else RenderOptions()


def _class_from_cluster(api: KubeApi, name: str) -> ParsedNodeClass:
    try:
        raw = api.get(api_paths.node_classes(name))
    except NotFound as error:
        raise UserDataRenderError(f"the cluster has no {_KIND} {name}") from error
    return parse_node_class(msgspec.json.decode(raw))


def _class_from_file(path: str, name: str | None) -> ParsedNodeClass:
    """Return the EC2NodeClass with this name from a file. ``name`` may be None if the file has only one class.

    Raises ``UserDataRenderError`` if the file has errors, or unless exactly one class matches.
    """
    file = read_documents(path)
    if file.errors:
        raise UserDataRenderError("\n".join(str(error) for error in file.errors))
    classes = [parse_node_class(document.obj) for document in file.documents if document.obj.get("kind") == _KIND]
    matches = [node_class for node_class in classes if name is None or node_class.meta.name == name]
    if len(matches) != 1:
        expected = f"{_KIND} {name}" if name else _KIND
        class_names = ", ".join(node_class.meta.name for node_class in classes) or "none"
        raise UserDataRenderError(f"{path} must contain exactly one {expected}; it contains: {class_names}")
    return matches[0]


def _render_class(node_class: ParsedNodeClass, facts: JoinFacts, options: RenderOptions) -> str:
    if node_class.spec is None or node_class.faults:
        raise UserDataRenderError("\n".join(node_class.faults))
    return render_user_data(node_class.spec, facts, node_class.meta.annotations, options)
