"""Splits the workloads of operators, such as MPIJob and LeaderWorkerSet, into sets of equal pods."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from agent.manifests import YamlDocument
from agent.snapshot.pod_templates import MAX_REPLICAS, mapping
from agent.snapshot.server_defaults import encoded
from agent.wire.common_fields import StringMap, WireDecodeError, without_nulls
from agent.wire.decoder_factory import make_decoder

_KUBEFLOW: Final = "training.kubeflow.org"
_LWS: Final = "leaderworkerset.sigs.k8s.io"
_Template = dict[str, Any]


class ReplicaGroup(NamedTuple):
    """Equal pods of a workload, such as its workers."""

    name: str
    spec: dict[str, Any]
    """As in a StatefulSet. Its selector has the labels that the operator gives these pods."""
    path: str
    """Where the workload has their pod template."""


class _Meta(msgspec.Struct):
    name: str
    annotations: StringMap | None = None


class _ReplicaSpec(msgspec.Struct):
    template: _Template
    replicas: int | None = None


class _Roles(msgspec.Struct, rename="pascal"):
    launcher: _ReplicaSpec | None = None
    master: _ReplicaSpec | None = None
    worker: _ReplicaSpec | None = None


class _RunPolicy(msgspec.Struct):
    suspend: bool | None = None


class _JobSpec(msgspec.Struct, rename="camel"):
    mpi_replica_specs: _Roles | None = None
    pytorch_replica_specs: _Roles | None = None
    run_policy: _RunPolicy | None = None


class _KubeflowJob(msgspec.Struct):
    metadata: _Meta
    spec: _JobSpec

    def roles(self) -> Iterator[ReplicaGroup]:
        """Yield the pods of each role. Without ``replicas`` a role has one pod, except for an MPIJob's workers."""
        spec, name = self.spec, self.metadata.name
        is_mpi, is_suspended = spec.mpi_replica_specs is not None, (spec.run_policy or _RunPolicy()).suspend
        field, label = ("mpiReplicaSpecs", "job-role") if is_mpi else ("pytorchReplicaSpecs", "replica-type")
        roles = spec.mpi_replica_specs or spec.pytorch_replica_specs or _Roles()
        for role, one in (("Launcher", roles.launcher), ("Master", roles.master), ("Worker", roles.worker)):
            if one is None:
                continue
            count = int(not is_mpi or role != "Worker") if one.replicas is None else one.replicas
            _require_plannable(count, f"spec.{field}.{role}.replicas")
            labels = {f"{_KUBEFLOW}/job-name": name, f"{_KUBEFLOW}/{label}": role.lower()}
            pods = _spec(one.template, labels, 0 if is_suspended else count)
            yield ReplicaGroup(f"{name}-{role.lower()}", pods, f"spec.{field}.{role}.template")


class _Group(msgspec.Struct, rename="camel"):
    worker_template: _Template
    leader_template: _Template | None = None
    size: int | None = None
    volume_claim_templates: list[Any] | None = None


class _SetSpec(msgspec.Struct, rename="camel"):
    leader_worker_template: _Group
    replicas: int | None = None


class _LeaderWorkerSet(msgspec.Struct):
    metadata: _Meta
    spec: _SetSpec

    def groups(self) -> Iterator[ReplicaGroup]:
        """Yield the leader and the workers of each group."""
        name, group = self.metadata.name, self.spec.leader_worker_template
        replicas, size = (1 if number is None else number for number in (self.spec.replicas, group.size))
        _require_plannable(replicas, "spec.replicas")
        _require_plannable(max(1, replicas) * size, "spec.leaderWorkerTemplate.size")
        topology = without_nulls(self.metadata.annotations).get(f"{_LWS}/exclusive-topology")
        worker = (group.worker_template, "spec.leaderWorkerTemplate.workerTemplate")
        leader = (
            (group.leader_template, "spec.leaderWorkerTemplate.leaderTemplate") if group.leader_template else worker
        )
        for number in range(replicas if size else 0):
            # The leader is pod NAME-GROUP, and its workers are NAME-GROUP-1 and so on.
            for (template, path), prefix, count, start in (
                (leader, name, 1, number),
                (worker, f"{name}-{number}", size - 1, 1),
            ):
                placed = _exclusive(template, topology, f"{name}-{number}") if topology else template
                placed = _labelled(placed, {f"{_LWS}/group-index": str(number)})
                more = {"ordinals": {"start": start}, "volumeClaimTemplates": group.volume_claim_templates}
                yield ReplicaGroup(prefix, _spec(placed, {f"{_LWS}/name": name}, count) | more, path)


def _require_plannable(count: int, path: str) -> None:
    if not 0 <= count <= MAX_REPLICAS:
        raise WireDecodeError(f"must make 0..{MAX_REPLICAS} pods for a plan - at `$.{path}`")


def _spec(template: _Template, labels: Mapping[str, str], count: int) -> dict[str, Any]:
    return {"replicas": count, "selector": {"matchLabels": labels}, "template": _labelled(template, labels)}


def _labelled(template: _Template, labels: Mapping[str, str]) -> _Template:
    metadata = mapping(template, "metadata")
    return {**template, "metadata": {**metadata, "labels": {**mapping(metadata, "labels"), **labels}}}


def _exclusive(template: _Template, topology: str, group: str) -> _Template:
    """Return the pod template with affinities that give its group one topology domain to itself."""
    key, required = f"{_LWS}/group-key", "requiredDuringSchedulingIgnoredDuringExecution"
    own = [{"key": key, "operator": "In", "values": [group]}]
    others = [{"key": key, "operator": "Exists"}, {"key": key, "operator": "NotIn", "values": [group]}]
    spec = mapping(template, "spec")
    affinity = dict(mapping(spec, "affinity"))
    for field, expressions in (("podAffinity", own), ("podAntiAffinity", others)):
        given = mapping(affinity, field)
        if isinstance(terms := given.get(required) or [], list):
            term = {"topologyKey": topology, "labelSelector": {"matchExpressions": expressions}}
            affinity[field] = {**given, required: [*terms, term]}
    return _labelled({**template, "spec": {**spec, "affinity": affinity}}, {key: group})


_roles: Final = make_decoder(_KubeflowJob, lambda job: list(job.roles()))
OPERATED: Final[Mapping[tuple[str, str], Callable[[bytes | msgspec.Raw], list[ReplicaGroup]]]] = {
    ("kubeflow.org", "MPIJob"): _roles,
    ("kubeflow.org", "PyTorchJob"): _roles,
    ("leaderworkerset.x-k8s.io", "LeaderWorkerSet"): make_decoder(_LeaderWorkerSet, lambda wire: list(wire.groups())),
}
"""The reader for each API group and kind. Each may raise ``WireDecodeError``."""


def split_workload(document: YamlDocument) -> Iterator[tuple[YamlDocument, str]]:
    """Yield each set of equal pods of an operator's workload as a plain workload, with the path of its pod template.

    Raises ``WireDecodeError`` or ``TextError``.
    """
    obj = document.obj
    for name, spec, path in OPERATED[document.group, document.kind](encoded(obj)):
        content = {**obj, "metadata": {**obj["metadata"], "name": name}, "spec": spec}
        yield msgspec.structs.replace(document, name=name, content=content), path
