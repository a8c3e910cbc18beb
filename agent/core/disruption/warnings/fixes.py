"""Words what a user can do about a blocked node: remove the cause, or silence the warning."""

from msgspec.structs import replace

from agent.core.disruption_blockers.blocker import BlockerKind, BlockingObject
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_first_blocker
from agent.core.draining.workloads.downtime_causes import belongs_to_operator, edits_to_unblock_pdb
from agent.core.draining.workloads.suggested_edits import SuggestedEdit, format_fixes
from agent.core.scheduling.eviction_rules import find_pdbs_of
from agent.core.state.cluster import ClusterState
from agent.model.commands import allow_eviction, delete_node_command, protect_nodes
from agent.model.kubernetes import PodDisruptionBudget
from agent.model.messages.quoting import shell_quote
from agent.model.plan import Notice
from agent.model.reasons import BlockedNode, Reason, ReasonCode


def describe_with_fix(cluster: ClusterState, candidate: Candidate, cause: BlockedNode) -> str:
    """Return the cause's message with a fix. Never suggest destroying data: no user has asked to remove the node."""
    message = _data_message(cluster, candidate, cause) if cause.kind == BlockerKind.DATA else cause.message
    return ". ".join([message, *_fixes_for(cluster, candidate, cause)])


def _data_message(cluster: ClusterState, candidate: Candidate, cause: BlockedNode) -> str:
    """Return the message about the node's data, with whatever would still block the node without it, such as a PDB.

    ``cause.message`` may lack that second part, so a user might mark the data as disposable in vain.
    """
    blocker = find_first_blocker(cluster, candidate, cause.reason)
    return blocker.message if blocker is not None and blocker.kind == BlockerKind.DATA else cause.message


def _fixes_for(cluster: ClusterState, candidate: Candidate, cause: BlockedNode) -> list[str]:
    """Return the sentences that say how to remove the cause. Most kinds have none."""
    source = BlockingObject.parse(cause.blocker)  # such as "Pod shop/web-0" or "PodDisruptionBudget shop/web"
    namespace, _, name = source.key.partition("/")
    match cause.kind:
        case BlockerKind.NO_CONTROLLER:
            return [f"Delete the pod, or allow its eviction: {allow_eviction(namespace, name)}"]
        case BlockerKind.PDB if _has_pod_with_several_pdbs(cluster, candidate, source.key):
            command = f"kubectl get pdb -n {shell_quote(namespace)}"
            return [f"Select each pod with only one PodDisruptionBudget. To list them: `{command}`"]
        case BlockerKind.PDB if source.kind == "PodDisruptionBudget":
            pdbs = cluster.pdbs_by_namespace.get(namespace, ())
            return [_pdb_fix(cluster, pdb) for pdb in pdbs if pdb.key == source.key]
        case BlockerKind.TIED_REPLICAS:
            return [f"To remove it anyway: {delete_node_command('nodeclaim', candidate.claim.name)}"]
        case _:
            return []


def _has_pod_with_several_pdbs(cluster: ClusterState, candidate: Candidate, pdb_key: str) -> bool:
    """Return whether a pod of the node has this PodDisruptionBudget and another. The Eviction API rejects that pod."""
    for pod in candidate.pods:
        pdb_keys = [pdb.key for pdb in find_pdbs_of(cluster, pod)]
        if pdb_key in pdb_keys and len(pdb_keys) > 1:
            return True
    return False


def _pdb_fix(cluster: ClusterState, pdb: PodDisruptionBudget) -> str:
    """Return a sentence on how to make the PodDisruptionBudget allow an eviction.

    For example: "To allow the eviction, if one pod can be down for a while, give its PodDisruptionBudget
    maxUnavailable: 1 instead: `kubectl edit pdb -n shop web`".
    """
    if belongs_to_operator(cluster, pdb):  # the operator would undo an edit
        return (
            "A database operator appears to manage that budget. If all of the database's pods are ready, "
            f"{SuggestedEdit.ADD_DATABASE_INSTANCE}"
        )
    edits = edits_to_unblock_pdb(cluster, pdb)
    verb = "edit" if SuggestedEdit.RELAX_PDB in edits else "describe"
    command = f"kubectl {verb} pdb -n {shell_quote(pdb.meta.namespace, pdb.meta.name)}"
    return f"To allow the eviction, {format_fixes([edits])}: `{command}`"


def with_silencing_advice(warning: Notice, disruption_reason: ReasonCode) -> Notice:
    """Return the warning with the command that silences it.

    ``quoted`` keeps the message without the command, so that reports can merge a pool's warnings into one.
    """
    message = f"{warning.reason}. {silencing_advice(warning.name)}"
    original = Reason(disruption_reason, warning.reason.message)
    return replace(warning, reason=Reason(warning.reason.code, message, quoted=original))


def silencing_advice(*node_names: str) -> str:
    """Return a sentence with the command that annotates the nodes do-not-disrupt, which ends their warnings."""
    nodes = "node" if len(node_names) == 1 else "nodes"
    return f"To silence this warning instead, protect the {nodes} from disruption: {protect_nodes(*node_names)}"
