"""Checks that the classes give nodes what the cluster's own workers have and its pods need, beside network and role."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from agent import wire
from agent.aws.errors import AwsError
from agent.core.draining.workloads.lost_data import nodes_with_data_left_behind
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.state.local_volumes import NODE_STORAGE, has_host_path_data
from agent.join import ecr_credential_provider
from agent.kube import api_paths
from agent.kube.list_objects import read_disposable_marks
from agent.kube.state_configmap import read_state_configmap
from agent.manifests import EC2NodeClassSpec
from agent.manifests.kinds.kubelet_config import fields_too_new
from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.model.reasons import pluralize
from agent.model.user_messages import shell_quote
from agent.preflight.account import iam_simulation
from agent.preflight.account.suggested_iam_statements import allowing
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, Level
from agent.preflight.list_formatting import classes, listing
from agent.preflight.pod_inspection import RunningPod, setting

_PULLING: Final = (
    "ecr:GetAuthorizationToken",
    "ecr:BatchCheckLayerAvailability",
    "ecr:BatchGetImage",
    "ecr:GetDownloadUrlForLayer",
)
_TIE_OR_GIVE_UP: Final = (
    f"tie each to the node that has its data, by {names.HOSTNAME}; if a pod's own hostPath may be lost, annotate "
    f'its workload {names.DISPOSABLE}: "true"'
)
_ECR_IMAGE: Final = re.compile(r"(\d{12})\.dkr[.-]ecr[\w-]*\.([\w-]+)\.[^/]+/([^:@]+)")


class _Client(NamedTuple):
    """A program that a node needs in order to mount a kind of volume."""

    name: str
    volume: str
    """The field of such a volume in a pod or a PersistentVolume."""
    daemonsets: tuple[str, ...]
    """DaemonSets of the storage systems that need it."""
    packages: dict[str, str]
    """Its package, by package manager."""
    service: str = ""


_LONGHORN: Final = "longhorn-manager"
_CLIENTS: Final = (
    _Client(
        "iSCSI",
        "iscsi",
        (_LONGHORN, "openebs-cstor-csi-node", "openebs-jiva-csi-node"),
        {"apt": "open-iscsi", "dnf": "iscsi-initiator-utils"},
        "iscsid",
    ),
    _Client("NFS", "nfs", (_LONGHORN,), {"apt": "nfs-common", "dnf": "nfs-utils"}),
)
_INSTALL: Final = {"apt": "apt-get update && apt-get install -y", "dnf": "dnf install -y"}


def check_workers(site: CheckContext) -> Iterator[Finding]:
    """Report how many of the cluster's own nodes the classes are compared with, and which SSH key only they have."""
    own = len(site.listed(api_paths.nodes(), f"!{names.NODEPOOL}"))
    if own and not site.workers:
        message = (
            f"EC2 shows no instance for the cluster's {pluralize(own, 'node')}, "
            "so the classes are not compared with them"
        )
        yield Finding("workers", "unknown", message, "see that the setting region is theirs")
    else:
        yield Finding(
            "workers", "ok", f"the classes are compared with {pluralize(len(site.workers), 'node')} of your own"
        )
    keys = [worker.key_name for worker in site.workers if worker.key_name and not worker.is_control_plane]
    if keys and (without := [name for name, spec in site.specs.items() if not spec.key_name]):
        message = f"your workers have the SSH key pair {listing(keys)}, and {classes(without)} has none"
        yield Finding(
            "ssh-key", "warn", message, f"to log in to its nodes, set spec.keyName: {max(keys, key=keys.count)}"
        )


def check_kubelet_fields(site: CheckContext) -> Iterator[Finding]:
    """Check that the cluster's kubelets know every field that a class sets."""
    for name, spec in site.specs.items():
        if ignored := fields_too_new(spec.kubelet, site.facts.minor_number):
            fields = ", ".join(f"{field} (from 1.{since})" for field, since in ignored.items())
            message = f"{classes([name])}: a kubelet of {site.facts.minor} ignores {fields}"
            yield Finding("kubelet-fields", "warn", message, "take that out of spec.kubelet, or upgrade Kubernetes")


def check_ecr(site: CheckContext) -> Iterator[Finding]:
    """Check that nodes can pull from ECR if the cluster uses it: that they have the provider and the rights."""
    check, used = "ecr", site.ecr_usage
    wanting = {name: spec for name, spec in site.specs.items() if used is not None or spec.ecr_credential_provider}
    why = f"{used.message}, but " if used is not None else ""
    if off := [
        n for n, spec in wanting.items() if spec.ecr_credential_provider is False and not _brings_provider(spec)
    ]:
        message = f"{why}nodes of {classes(off)} install no credential provider"
        yield Finding(check, "warn", message, "unless their image has one, set spec.ecrCredentialProvider: true")
    if custom := [name for name, spec in wanting.items() if spec.family == "Custom" and not _brings_provider(spec)]:
        message = f"{why}Joinery cannot install the credential provider on nodes of {classes(custom)}"
        yield Finding(
            check, "unknown", message, "see that their image has it; to pull an image: `joinery try NODEPOOL`"
        )
    for role in sorted({role for name, role in site.node_roles.items() if name in wanting}):
        yield _right_to_pull(site, role, classes(name for name in wanting if site.node_roles.get(name) == role))


def _brings_provider(spec: EC2NodeClassSpec) -> bool:
    return spec.family == "Bottlerocket" or ecr_credential_provider.PROGRAM in whole_text(spec.user_data or "")


def _right_to_pull(site: CheckContext, role: str, whose: str) -> Finding:
    """Return a finding on whether a node role may pull one of the cluster's images from ECR."""
    images = (c.get("image", "") for pod in site.pods if pod.model.pulls_from_ecr for c in pod.spec["containers"])
    found = next(filter(None, map(_ECR_IMAGE.match, images)), None)
    account, region, name = found.groups() if found else (site.account, site.settings.region, "any")
    repository = f"arn:{site.partition}:ecr:{region}:{account}:repository/{name}"
    fix = f"add to {role} (in Terraform, pull_from_ecr): `{allowing(_PULLING, ['*'])}`"
    try:
        refused = [
            a for a in _PULLING if not iam_simulation.is_allowed(site, role, a, "*" if a == _PULLING[0] else repository)
        ]
    except AwsError as error:
        message = f"whether nodes of {whose} may pull from ECR could not be checked: {error}"
        return Finding("ecr", "unknown", message, f"to pull an image: `joinery try NODEPOOL`; if that fails, {fix}")
    if refused:
        return Finding(
            "ecr", "warn", f"nodes of {whose} cannot pull from ECR with their role: {refused[0]} is not allowed", fix
        )
    return Finding("ecr", "ok", f"nodes of {whose} may pull from ECR")


def check_storage_clients(site: CheckContext) -> Iterator[Finding]:
    """Check that classes install the iSCSI and NFS clients if the cluster has volumes that need them."""
    volumes = [
        (f"PersistentVolume {v['metadata']['name']}", v["spec"]) for v in site.listed(api_paths.persistent_volumes())
    ]
    volumes += [(pod.workload, volume) for pod in site.pods for volume in pod.spec.get("volumes") or ()]
    for client in _CLIENTS:
        users = [name for name in client.daemonsets if name in site.daemonsets]
        users += [name for name, volume in volumes if volume.get(client.volume)]
        lacking: dict[tuple[bool, str], list[str]] = {}
        for name, spec in site.specs.items() if users else ():
            if fix := _installation(client, spec, is_for_longhorn=_LONGHORN in users):
                is_own_image = any(not term.alias for term in spec.ami_selector_terms)
                lacking.setdefault((is_own_image, fix), []).append(name)
        for (is_own_image, fix), without in lacking.items():
            message = f"{users[0]} needs an {client.name} client on its node, and {classes(without)} sets up none"
            level: Level = "unknown" if is_own_image else "warn"
            yield Finding("storage", level, message, f"{'unless its image has one, ' * is_own_image}{fix}")


def _installation(client: _Client, spec: EC2NodeClassSpec, *, is_for_longhorn: bool) -> str:
    """Return advice on how the class's nodes get the client, or "" if its userData or its family provides it."""
    script, family = whole_text(spec.user_data or ""), BY_NAME[spec.family]
    if any(word in script for word in (*client.packages.values(), client.service) if word):
        return ""
    commands = [f"systemctl enable --now {shell_quote(client.service)}"] if client.service else []
    if family.package_manager != "none":
        commands.insert(0, f"{_INSTALL[family.package_manager]} {client.packages[family.package_manager]}")
    elif family.user_data != "Ignition":  # Flatcar has both programs
        return "keep the pods with such volumes off these nodes, or use an amiFamily such as Ubuntu"
    advice = "add to a script in spec.userData"
    if client.service and is_for_longhorn:  # https://github.com/longhorn/longhorn/issues/1210
        commands.append("systemctl mask --now multipathd.socket multipathd.service")
        advice = f"multipathd can block Longhorn's mounts, so stop that too; {advice}"
    return f"{advice}: `{' && '.join(commands)}`" if commands else ""


def check_data_on_nodes(site: CheckContext) -> Iterator[Finding]:
    """Warn about data that may come onto Joinery's nodes, each of which it would keep for ever."""
    check = "node-data"
    pools = [pool for pool in site.pools if pool.annotations.get(names.DISPOSABLE) != "true"]
    for storage in NODE_STORAGE.values():
        selectors = [pod.model.node_selector for pod in site.pods if storage.runs_in(pod.model)]
        if exposed := [pool.name for pool in pools if any(_may_select(selector, pool) for selector in selectors)]:
            message = (
                f"{storage.name} may put the only copy of a volume on a node of NodePool {listing(exposed)}, so none "
                "of them is ever removed"
            )
            fix = (
                f'{storage.keep_off_advice}; then add the annotation {names.DISPOSABLE}: "true" to the pools\' '
                "spec.template.metadata"
            )
            yield Finding(check, "warn", message, fix)
    host_paths = (wire.volume(msgspec.json.encode(one)) for one in site.listed(api_paths.persistent_volumes()))
    claims = {volume.claim for volume in host_paths if volume.host_folder and not volume.terms}
    marks = read_disposable_marks(site.api)
    writing = list[RunningPod]()
    for pod in site.all_pods:  # a Job that has finished stands for its CronJob
        model = pod.model
        has_folder = has_host_path_data(model, marks)
        has_volume = any(f"{model.meta.namespace}/{claim}" in claims for claim in model.claims)
        if (has_folder or has_volume) and not model.is_tied_to_node and any(may_run_in(model, p) for p in site.pools):
            writing.append(pod)
    if writing:
        workloads = listing(pod.workload for pod in writing)
        message = (
            f"pods of {workloads} keep data in a hostPath, and nothing ties them to its "
            "node. On a node of Joinery's they would start without their files, and keep that node for ever"
        )
        brief = (
            f"pods of {workloads} would lack their hostPath files on a new node, which then stays for ever; "
            "set a nodeSelector"
        )
        yield Finding(check, "warn", message, _selector_advice(site, writing), FindingSummary(brief))


def _selector_advice(site: CheckContext, pods: list[RunningPod]) -> str:
    """Return advice that names the nodeSelector for each workload whose files are all on one node."""
    homes = nodes_with_data_left_behind(read_state_configmap(site.api, site.settings.namespace).stored)
    nodes = (wire.node(msgspec.json.encode(node)) for node in site.listed(api_paths.nodes()))
    host_names = {str(node.name): node.meta.labels.get(names.HOSTNAME, node.name) for node in nodes}
    hosts = dict[str, set[str]]()
    for pod in pods:
        # A pod that has left its folder must not be tied to its new node.
        node = homes.get(pod.model.key) or homes.get(pod.workload)
        if node not in host_names:
            node = pod.model.node_name
        if node is not None:
            hosts.setdefault(pod.workload, set()).add(host_names.get(node, node))
    selectors = list[str]()
    for workload, (host, *others) in sorted(hosts.items()):
        if not others:
            selectors.append(f"the nodeSelector for {workload} is {names.HOSTNAME}={host}")
    return "; ".join((_TIE_OR_GIVE_UP, "first make sure that the files are on that node", *selectors))


def _may_select(selector: dict[str, str], pool: NodePool) -> bool:
    """Return whether a node selector may select nodes of the pool. Kubernetes' own labels count as there."""
    return all(pool.labels.get(key) == value or key.startswith("kubernetes.io/") for key, value in selector.items())


def check_other_approver(site: CheckContext) -> Iterator[Finding]:
    """Check that no other approver denies the serving certificates of new nodes, whose names it does not expect."""
    default = site.facts.kubelet.get("serverTLSBootstrap")
    asking = [name for name, spec in site.specs.items() if spec.kubelet.get("serverTLSBootstrap", default)]
    denying = [
        pod.workload
        for pod in site.pods
        if pod.runs("kubelet-csr-approver")
        and "true" not in {setting(pod.spec, "SKIP_DENY_STEP"), setting(pod.spec, "skip-deny-step")}
    ]
    if asking and denying:
        message = (
            f"{listing(denying)} denies the serving certificate of a node whose name it does not expect or cannot "
            f"resolve; kubectl logs and exec then fail on nodes of {classes(asking)}"
        )
        yield Finding("approver", "warn", message, "give it the variable SKIP_DENY_STEP=true, so that it only approves")
