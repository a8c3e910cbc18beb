"""Checks whether the daemon has tainted the fixed workers whose memory is full.

`joinery replace` drains fixed workers, the nodes that Joinery did not launch, and `joinery cost` predicts the result.
kube-scheduler looks only at requests, so it could send the evicted pods to another worker whose memory is in fact used
up. The daemon prevents that with a taint. But it may be down, too old, or lack a permission, so both commands check.
"""

import time
from collections.abc import Collection
from contextlib import suppress
from typing import Final

import click
from msgspec.structs import replace

from agent import wire
from agent.cli.leader_check import find_daemon_namespace
from agent.cli.planning.input_and_result import show_notes
from agent.core.forecast.fixed_workers.full_node_taint_check import FullWorkers, why_untainted, why_untainted_in_preview
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import Denied
from agent.kube.raw_objects import list_raw_items
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.report.problems import missing_leader

_TAINT_TIMEOUT_SECONDS: Final = 30
_POLL_SECONDS: Final = 0.5


def with_taint_status(
    api: KubeApi,
    snapshot: Snapshot,
    measured: MeasuredUsage,
    settings_file: str,
    nodes_to_remove: Collection[str] = (),
    *,
    is_preview: bool = False,
) -> MeasuredUsage:
    """Return ``measured`` with ``why_untainted`` set: why the remaining full workers are not tainted, or "".

    ``nodes_to_remove`` need no taint. ``is_preview`` means that the cluster has no NodePools yet, so a daemon is not
    expected. Raises ``KubeError``.
    """
    if is_preview:
        reason = why_untainted_in_preview(snapshot, measured, nodes_to_remove)
    else:
        reason = why_untainted(snapshot, measured, _no_leader_message(api, settings_file), nodes_to_remove)
    return replace(measured, why_untainted=reason)


def wait_for_full_node_taints(
    api: KubeApi, snapshot: Snapshot, settings_file: str, nodes_to_remove: Collection[str]
) -> Snapshot:
    """Wait briefly for the daemon to taint the remaining full workers, and return the snapshot with the current taints.

    The daemon sets no taints before the first NodePool exists, and a script may create that just before it runs
    `joinery replace`. A timeout is not an error: ``with_taint_status`` reports the taints that are still missing.
    """
    expected = set(FullWorkers.known_to_daemon(snapshot).awaiting_taint(nodes_to_remove))
    replacement_has_begun = any(
        names.REPLACE_LABEL in node.meta.labels for node in snapshot.nodes if node.name in nodes_to_remove
    )
    if replacement_has_begun or not expected:
        return snapshot
    if not snapshot.pools or _no_leader_message(api, settings_file):
        return snapshot  # no taint would ever come

    show_notes(
        [
            (
                "waiting for the daemon to taint the workers whose memory is full, so that moved pods avoid them: "
                f"{', '.join(sorted(expected))}"
            )
        ]
    )
    deadline = time.monotonic() + _TAINT_TIMEOUT_SECONDS
    tainted = _read_tainted_nodes(api)
    while not expected.issubset(tainted) and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
        tainted = _read_tainted_nodes(api)
    nodes = tuple(replace(node, has_memory_full_taint=node.name in tainted) for node in snapshot.nodes)
    return replace(snapshot, nodes=nodes)


def _read_tainted_nodes(api: KubeApi) -> set[str]:
    """Return the names of the nodes that have the taint for full memory."""
    nodes = map(wire.node, list_raw_items(api, api_paths.nodes()))
    return {node.name for node in nodes if node.has_memory_full_taint}


def _no_leader_message(api: KubeApi, settings_file: str) -> str:
    """Return a message such as "no daemon has been the leader yet", or "" if one leads. A dry run does not lead.

    Also returns "" if the user may not read the Lease. The callers then judge by the nodes' taints alone.
    """
    namespace = names.NAMESPACE
    with suppress(click.ClickException):
        namespace = find_daemon_namespace(api, settings_file)
    with suppress(Denied):
        return missing_leader.read_no_leader_message(api, namespace, utc_now())
    return ""
