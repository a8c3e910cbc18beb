"""Checks that the API server limits what a kubelet can read and change.

A node's IAM role may read the bootstrap token, so whoever gets that role can try to join the cluster as a kubelet.
Joinery's security model (docs/operate/security.md) assumes that such a kubelet gains little. That depends on flags of
the API server, which users configure.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from agent import wire
from agent.kube import api_paths
from agent.kube.api_server_versions import parse_minor_version
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

_KUBEADM_DEFAULT_FLAGS: Final = {"enable-admission-plugins": "NodeRestriction", "authorization-mode": "Node,RBAC"}
"""The flags that kubeadm gives the API server, unless ``apiServer.extraArgs`` overrides them."""
_FIRST_MINOR_WITH_RESTRICTED_LISTS: Final = 32
"""From Kubernetes 1.32 on, a kubelet may list only its own pods and Node."""


# The part of kubeadm's ClusterConfiguration that has the API server's flags.
class _Argument(msgspec.Struct):
    name: str
    value: str = ""


class _ApiServer(msgspec.Struct, frozen=True, rename="camel"):
    extra_args: dict[str, str] | list[_Argument] | None = None
    """A mapping up to kubeadm's v1beta3, a list since."""


class _ClusterConfiguration(msgspec.Struct, rename="camel"):
    api_server: _ApiServer = _ApiServer()


def check_node_restriction(context: CheckContext) -> Iterator[Finding]:
    """Check that each API server has NodeRestriction and the Node authorizer enabled.

    They limit each kubelet to changing its own Node and reading the Secrets of its own pods. The flags are read from
    the API server's pods, or from kubeadm-config if there are no such pods.
    """
    pods = context.list_objects(api_paths.pods("kube-system"), "component=kube-apiserver")
    flags_by_source = {f"kube-apiserver pod {pod['metadata']['name']}": _flags_of_pod(pod) for pod in pods}
    if not flags_by_source:
        try:
            flags_by_source = {"ConfigMap kubeadm-config": _flags_in_kubeadm_config(context)}
        except msgspec.MsgspecError as error:
            message = (
                "could not check whether NodeRestriction and the Node authorizer are on; there is no kube-apiserver "
                f"pod to read the flags from, and ConfigMap kubeadm-config is invalid ({error})"
            )
            fix = "check the API server's --enable-admission-plugins and --authorization-mode yourself"
            yield Finding("kubelets", "unknown", message, fix)
            return

    minor_version = parse_minor_version(context.facts.kubernetes_version)
    for source, flags in flags_by_source.items():
        yield _check_api_server_flags(source, flags, minor_version)


def _check_api_server_flags(source: str, flags: Mapping[str, str], minor_version: int) -> Finding:
    """Return the finding for one API server. ``source`` says where its flags were read."""
    check = "kubelets"
    if "NodeRestriction" not in flags.get("enable-admission-plugins", "").split(","):
        message = (
            f"the admission plugin NodeRestriction is off in the flags of {source}, so any kubelet can change every "
            "Node and pod"
        )
        return Finding(check, "warn", message, "add NodeRestriction to the API server's --enable-admission-plugins")
    if "authorization-config" in flags:
        message = (
            f"could not check whether the Node authorizer is on; {source} sets --authorization-config, and Joinery "
            "does not read that file"
        )
        fix = f"make sure that {flags['authorization-config']} lists an authorizer with type: Node"
        return Finding(check, "unknown", message, fix)
    authorizers = flags.get("authorization-mode", "AlwaysAllow").split(",")  # the API server's own default
    if "Node" not in authorizers or "AlwaysAllow" in authorizers:
        message = (
            f"the Node authorizer is off or overridden by AlwaysAllow in the flags of {source}, so it does not limit "
            "which Secrets and other objects a kubelet can read"
        )
        return Finding(check, "warn", message, "start the API server with --authorization-mode=Node,RBAC")

    message = f"NodeRestriction and the Node authorizer are on in the flags of {source}"
    if minor_version < _FIRST_MINOR_WITH_RESTRICTED_LISTS:
        message += (
            f"; but below Kubernetes 1.{_FIRST_MINOR_WITH_RESTRICTED_LISTS}, any kubelet is still allowed to list all "
            "pods and Nodes"
        )
    return Finding(check, "ok", message)


def _flags_of_pod(pod: Mapping[str, Any]) -> dict[str, str]:
    """Return the command-line flags of a pod's first container by name, without the leading dashes."""
    container = pod["spec"]["containers"][0]
    words: list[str] = [*container.get("command", ()), *container.get("args", ())]
    flags = []
    # A flag is written either as ``--name=value`` or as ``--name value``.
    for word, next_word in zip(words, [*words[1:], ""], strict=False):
        name, equals_sign, value = word.partition("=")
        if name.startswith("--"):
            flags.append((name.removeprefix("--"), value if equals_sign else next_word))
    return _merge_repeated_flags(flags)


def _flags_in_kubeadm_config(context: CheckContext) -> dict[str, str]:
    """Return the API server's flags according to the ConfigMap kubeadm-config, including kubeadm's defaults."""
    data = wire.config_map_data(context.api.get(api_paths.config_maps("kube-system", "kubeadm-config")))
    configuration = msgspec.yaml.decode(data.get("ClusterConfiguration", ""), type=_ClusterConfiguration)
    extra_args = configuration.api_server.extra_args
    if not isinstance(extra_args, dict):
        extra_args = _merge_repeated_flags([(argument.name, argument.value) for argument in extra_args or ()])
    return _KUBEADM_DEFAULT_FLAGS | extra_args


def _merge_repeated_flags(flags: list[tuple[str, str]]) -> dict[str, str]:
    """Return the flags by name. The values of a repeated flag are joined with commas, since they add up."""
    values_by_name: dict[str, list[str]] = {}
    for name, value in flags:
        values_by_name.setdefault(name, []).append(value)
    return {name: ",".join(values) for name, values in values_by_name.items()}
