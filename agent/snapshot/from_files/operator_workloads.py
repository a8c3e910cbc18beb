"""Splits the workloads of operators into parts that look like built-in workloads, so that their pods can be planned.

Kubeflow's MPIJob and PyTorchJob, and LeaderWorkerSet, create pods from several templates. ``split_workload`` returns a
StatefulSet-like document for each set of identical pods, with the labels that the operator would give them. For
example, the MPIJob ``train`` becomes ``train-launcher`` and ``train-worker``.

To support another kind, add its decoder to ``OPERATOR_DECODERS``, and make ``pod_templates.with_replicas`` scale it.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from agent.manifests import YamlDocument
from agent.snapshot.pod_templates import MAX_REPLICAS, mapping_field
from agent.snapshot.server_defaults import encode_json
from agent.wire.common_fields import StringMap, WireDecodeError, without_nulls
from agent.wire.decoder_factory import make_decoder

# The prefixes of the operators' labels and annotations.
_KUBEFLOW_PREFIX: Final = "training.kubeflow.org"
_LWS_PREFIX: Final = "leaderworkerset.sigs.k8s.io"

_Template = dict[str, Any]
"""A pod template, as it was written."""


class ReplicaGroup(NamedTuple):
    """A set of identical pods of a workload, such as its workers."""

    name: str
    spec: dict[str, Any]
    """As in a StatefulSet. Its selector has the labels that the operator gives these pods."""
    path: str
    """The path of their pod template in the workload, for error messages."""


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


class _KubeflowJobSpec(msgspec.Struct, rename="camel"):
    mpi_replica_specs: _Roles | None = None
    pytorch_replica_specs: _Roles | None = None
    run_policy: _RunPolicy | None = None


class _KubeflowJob(msgspec.Struct):
    metadata: _Meta
    spec: _KubeflowJobSpec

    def replica_groups(self) -> list[ReplicaGroup]:
        """Return the pods of each role. Raises ``WireDecodeError`` for an invalid number of replicas."""
        job_name = self.metadata.name
        is_suspended = (self.spec.run_policy or _RunPolicy()).suspend
        is_mpi = self.spec.mpi_replica_specs is not None
        roles_field = "mpiReplicaSpecs" if is_mpi else "pytorchReplicaSpecs"
        role_label = "job-role" if is_mpi else "replica-type"
        roles = self.spec.mpi_replica_specs or self.spec.pytorch_replica_specs or _Roles()

        groups = []
        for role, role_spec in (("Launcher", roles.launcher), ("Master", roles.master), ("Worker", roles.worker)):
            if role_spec is None:
                continue
            default_replicas = 0 if is_mpi and role == "Worker" else 1
            replicas = default_replicas if role_spec.replicas is None else role_spec.replicas
            _check_pod_count(replicas, f"spec.{roles_field}.{role}.replicas")

            labels = {f"{_KUBEFLOW_PREFIX}/job-name": job_name, f"{_KUBEFLOW_PREFIX}/{role_label}": role.lower()}
            spec = _workload_spec(role_spec.template, labels, 0 if is_suspended else replicas)
            groups.append(ReplicaGroup(f"{job_name}-{role.lower()}", spec, f"spec.{roles_field}.{role}.template"))
        return groups


class _GroupTemplate(msgspec.Struct, rename="camel"):
    worker_template: _Template
    leader_template: _Template | None = None
    size: int | None = None
    """The number of pods in each group, including its leader."""
    volume_claim_templates: list[Any] | None = None


class _LeaderWorkerSetSpec(msgspec.Struct, rename="camel"):
    leader_worker_template: _GroupTemplate
    replicas: int | None = None
    """The number of groups."""


class _LeaderWorkerSet(msgspec.Struct):
    metadata: _Meta
    spec: _LeaderWorkerSetSpec

    def replica_groups(self) -> list[ReplicaGroup]:
        """Return two ``ReplicaGroup`` values for each of the set's groups: its leader, and its workers.

        Raises ``WireDecodeError`` for an invalid number of pods.
        """
        name = self.metadata.name
        templates = self.spec.leader_worker_template
        group_count = 1 if self.spec.replicas is None else self.spec.replicas
        group_size = 1 if templates.size is None else templates.size
        _check_pod_count(group_count, "spec.replicas")
        # With max(), the size is checked even if there are no groups.
        _check_pod_count(max(1, group_count) * group_size, "spec.leaderWorkerTemplate.size")
        if group_size == 0:
            return []

        worker_template = templates.worker_template
        worker_path = "spec.leaderWorkerTemplate.workerTemplate"
        if templates.leader_template:
            leader_template = templates.leader_template
            leader_path = "spec.leaderWorkerTemplate.leaderTemplate"
        else:
            leader_template = worker_template
            leader_path = worker_path

        groups = []
        for index in range(group_count):
            # The leader is the pod NAME-INDEX, and its workers are NAME-INDEX-1, NAME-INDEX-2 and so on.
            leader = self._spec_in_group(index, leader_template, replicas=1, first_ordinal=index)
            workers = self._spec_in_group(index, worker_template, replicas=group_size - 1, first_ordinal=1)
            groups.append(ReplicaGroup(name, leader, leader_path))
            groups.append(ReplicaGroup(f"{name}-{index}", workers, worker_path))
        return groups

    def _spec_in_group(self, index: int, template: _Template, *, replicas: int, first_ordinal: int) -> dict[str, Any]:
        """Return a StatefulSet's spec for the leader or the workers of the group with this index."""
        name = self.metadata.name
        topology_key = without_nulls(self.metadata.annotations).get(f"{_LWS_PREFIX}/exclusive-topology")
        if topology_key:
            template = _with_exclusive_topology(template, topology_key, f"{name}-{index}")
        template = _with_labels(template, {f"{_LWS_PREFIX}/group-index": str(index)})
        return {
            **_workload_spec(template, {f"{_LWS_PREFIX}/name": name}, replicas),
            "ordinals": {"start": first_ordinal},
            "volumeClaimTemplates": self.spec.leader_worker_template.volume_claim_templates,
        }


def _check_pod_count(count: int, path: str) -> None:
    """Raise ``WireDecodeError`` if the count is out of range."""
    if not 0 <= count <= MAX_REPLICAS:
        raise WireDecodeError.at(
            path, f"must create between 0 and {MAX_REPLICAS} pods, the most that Joinery simulates"
        )


def _workload_spec(template: _Template, labels: Mapping[str, str], replicas: int) -> dict[str, Any]:
    """Return the spec of a built-in workload that gives its pods these labels, and selects them by the same."""
    return {"replicas": replicas, "selector": {"matchLabels": labels}, "template": _with_labels(template, labels)}


def _with_labels(template: _Template, labels: Mapping[str, str]) -> _Template:
    metadata = mapping_field(template, "metadata")
    all_labels = {**mapping_field(metadata, "labels"), **labels}
    return {**template, "metadata": {**metadata, "labels": all_labels}}


def _with_exclusive_topology(template: _Template, topology_key: str, group: str) -> _Template:
    """Return the pod template with affinities that give its group one topology domain, such as a zone, to itself."""
    group_label = f"{_LWS_PREFIX}/group-key"
    same_group = [{"key": group_label, "operator": "In", "values": [group]}]
    other_groups = [
        {"key": group_label, "operator": "Exists"},
        {"key": group_label, "operator": "NotIn", "values": [group]},
    ]

    spec = mapping_field(template, "spec")
    affinity = dict(mapping_field(spec, "affinity"))
    required_field = "requiredDuringSchedulingIgnoredDuringExecution"
    for field, expressions in (("podAffinity", same_group), ("podAntiAffinity", other_groups)):
        rules = mapping_field(affinity, field)
        terms = rules.get(required_field) or []
        if isinstance(terms, list):  # otherwise the pod's decoder reports the error
            new_term = {"topologyKey": topology_key, "labelSelector": {"matchExpressions": expressions}}
            affinity[field] = {**rules, required_field: [*terms, new_term]}
    return _with_labels({**template, "spec": {**spec, "affinity": affinity}}, {group_label: group})


_decode_kubeflow_job: Final = make_decoder(_KubeflowJob, _KubeflowJob.replica_groups)
OPERATOR_DECODERS: Final[Mapping[tuple[str, str], Callable[[bytes | msgspec.Raw], list[ReplicaGroup]]]] = {
    ("kubeflow.org", "MPIJob"): _decode_kubeflow_job,
    ("kubeflow.org", "PyTorchJob"): _decode_kubeflow_job,
    ("leaderworkerset.x-k8s.io", "LeaderWorkerSet"): make_decoder(_LeaderWorkerSet, _LeaderWorkerSet.replica_groups),
}
"""The decoder for each supported API group and kind. Each may raise ``WireDecodeError``."""


def split_workload(document: YamlDocument) -> Iterator[tuple[YamlDocument, str]]:
    """Yield a document for each set of identical pods of an operator's workload, with the path of its pod template.

    The kind must be in ``OPERATOR_DECODERS``. Raises ``WireDecodeError`` or ``YamlSyntaxError``.
    """
    obj = document.obj
    decode = OPERATOR_DECODERS[document.group, document.kind]
    for group in decode(encode_json(obj)):
        content = {**obj, "metadata": {**obj["metadata"], "name": group.name}, "spec": group.spec}
        yield msgspec.structs.replace(document, name=group.name, content=content), group.path
