"""Generates the pods and PVCs that the workloads in a user's files would create in a cluster.

Files have Deployments and Jobs, but a plan needs pods. This is the second step of ``conversion``.

A document's ``source`` is the name of its file, or ``CLUSTER`` if it was listed from a live cluster. That is unrelated
to a ``PodSource``.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from agent import wire
from agent.manifests import CLUSTER, YamlDocument
from agent.manifests.validation.error_messages import ManifestNote
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.model.kubernetes import (
    Pod,
)
from agent.model.reasons import pluralize
from agent.snapshot.from_files import injected_sidecars
from agent.snapshot.from_files.object_store import DocumentIdentity, ObjectStore, identify_document
from agent.snapshot.limit_ranges_and_runtime_classes import LimitRange, RuntimeClass, apply_admission
from agent.snapshot.pod_templates import (
    DEFAULT_NAMESPACE,
    Selection,
    WorkloadManifest,
    selected_pods,
    selections_with_pods,
    statefulset_volume_claims,
    workload_pods,
)
from agent.snapshot.server_defaults import (
    decode_pod,
    encode_json,
)
from agent.wire import WireDecodeError


class PodSource(NamedTuple):
    """Something that creates identical pods: a workload, or one part of an operator's workload, such as its workers."""

    document: YamlDocument
    """What the user wrote. Errors and notes refer to it."""
    part: YamlDocument
    """The same document, or the part of it in the form of a built-in workload."""
    workload: WorkloadManifest
    """``part``, decoded."""
    template_path: str
    """The path of the pod template in ``document``, with a final dot, as a prefix for the paths of errors."""

    @property
    def key(self) -> tuple[str, str]:
        """The namespace, and the name that its pods are named after."""
        return self.workload.metadata.namespace or DEFAULT_NAMESPACE, self.part.name


class PodGenerator:
    """Adds generated pods to ``objects``, which has all written objects. ``namespaces`` has the Namespaces by name."""

    def __init__(self, objects: ObjectStore, namespaces: Mapping[str, YamlDocument]) -> None:
        self._objects = objects
        self._namespace_documents = namespaces
        self._workloads_per_injector: Counter[str] = Counter()
        """How many workloads get a sidecar, by the name of the program that injects it."""

    def generate(self, sources: Sequence[PodSource], scaled: Collection[DocumentIdentity]) -> None:
        """Create the pods and PVCs that the workloads in the files would create.

        A workload normally gets no pods if the documents have any of its pods. Those in ``scaled``, whose replicas the
        caller has changed, get as many as they lack.
        """
        existing_pods = self._objects.of_type(Pod)
        selections = [source.workload.selection() for source in sources]
        selections_with_existing_pods: set[Selection] = (
            selections_with_pods(selections, existing_pods) if selections else set()
        )

        # A live cluster's controllers have created their pods already.
        file_sources = [source for source in sources if source.document.source != CLUSTER]
        # Workloads of different kinds may share a name. Their pods then need the kind in their names, to stay unique.
        keys_and_kinds = {(source.key, source.part.kind) for source in file_sources}
        kind_counts_by_key = Counter(key for key, _ in keys_and_kinds)

        for source in file_sources:
            document = source.document
            workload = source.workload
            is_scaled = identify_document(document) in scaled
            # An owned workload is skipped because its owner, such as a ReplicaSet's Deployment, accounts for the pods.
            if workload.is_being_deleted or workload.is_owned:
                continue
            if not is_scaled and workload.selection() in selections_with_existing_pods:
                continue

            own_pods = selected_pods(workload.selection(), existing_pods) if is_scaled else []
            if len(own_pods) > workload.replicas:
                message = f"planned with the {len(own_pods)} pods in the files, not {workload.replicas}"
                self._objects.add_note(document, message)
            if len(own_pods) >= workload.replicas:
                continue

            if document.kind == "CronJob":
                if workload.is_from_cluster and not is_scaled:
                    continue  # it was exported to a file, and the cluster's Jobs show what is running
                self._objects.add_note(document, "planned as if it ran now")
            self._generate_missing_pods(source, own_pods, shares_name=kind_counts_by_key[source.key] > 1)

    def _generate_missing_pods(self, source: PodSource, own_pods: Sequence[Pod], *, shares_name: bool) -> None:
        """Store the pods that a workload needs in addition to ``own_pods``, and their PVCs.

        Stops at the first pod that cannot be decoded, because the others come from the same template.
        """
        limit_ranges = self._objects.of_type(LimitRange)
        runtime_classes = self._objects.of_type(RuntimeClass)
        existing_names = {pod.meta.name for pod in own_pods}
        all_pods = workload_pods(source.part, source.workload, shares_name=shares_name)
        new_pods = (pod for pod in all_pods if pod["metadata"]["name"] not in existing_names)
        missing_count = source.workload.replicas - len(own_pods)

        for pod in self._with_sidecars(islice(new_pods, missing_count)):
            if (limit_ranges or runtime_classes) and isinstance(pod["spec"], Mapping):
                pod["spec"] = apply_admission(pod["spec"], pod["metadata"]["namespace"], limit_ranges, runtime_classes)
            try:
                self._objects.store(source.document, decode_pod(encode_json(pod)), generated_pod=pod)
            except (WireDecodeError, YamlSyntaxError) as error:
                self._objects.add_decoding_errors(source.document, error, decode_pod, pod, source.template_path)
                return
            try:
                claims = statefulset_volume_claims(source.part, pod)
                self._objects.generated_volume_claims += [wire.volume_claim(encode_json(claim)) for claim in claims]
            except (WireDecodeError, YamlSyntaxError) as error:
                self._objects.add_error(source.document, "spec.volumeClaimTemplates", str(error))
                return

    def _with_sidecars(self, pods: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        """Yield the pods of one workload, with Istio's proxy if they get one. Counts the workload for its injectors."""
        injectors: list[str] | None = None
        for pod in pods:
            if injectors is None:  # the first pod stands for all, because they share their labels and annotations
                namespace = self._namespace_documents.get(pod["metadata"]["namespace"])
                injectors = injected_sidecars.find_injectors(pod, namespace.obj if namespace is not None else {})
                self._workloads_per_injector.update(injectors)
            if injected_sidecars.ISTIO in injectors:
                yield {**pod, "spec": injected_sidecars.spec_with_istio_proxy(pod)}
            else:
                yield pod

    def sidecar_notes(self) -> Iterator[ManifestNote]:
        """Yield a note for each program that injects sidecars, which says whether the plan includes their requests."""
        for injector, workload_count in sorted(self._workloads_per_injector.items()):
            if injector == injected_sidecars.ISTIO:
                requests = " and ".join(injected_sidecars.ISTIO_DEFAULT_REQUESTS.values())
                effect = (
                    f"the plan assumes that each sidecar requests {requests}, unless the pod's sidecar.istio.io "
                    "annotations set other values"
                )
            else:
                effect = "the plan omits their requests"
            message = f"{injector} adds sidecars to the pods of {pluralize(workload_count, 'workload')}; {effect}"
            yield ManifestNote(source="", kind="", name="", path="", message=message)
