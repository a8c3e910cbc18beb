"""Prints the workloads that use more memory than they request, for `joinery workloads`."""

from collections.abc import Sequence
from typing import Final

from agent.core.forecast.low_memory_requests import LowRequest
from agent.core.memory_usage.workload_peaks import MIB
from agent.report.formatting.columns import aligned
from agent.report.formatting.json_output import Json
from agent.report.plans.workloads_summary import Section, named_rows, to_do, why

_HEADINGS: Final = ("USES", "REQUESTS", "SHOULD REQUEST")
_WHY: Final = "the scheduler places pods by their requests, so these can overfill a node and be evicted"
_DO: Final = "raise resources.requests.memory until a pod's containers together request the last figure"


def section(found: Sequence[LowRequest], width: int) -> Section:
    """Return the part of the screen with a row for each workload. ``found`` must not be empty."""
    names = ["", *(f"{one.workload.namespace}/{one.workload.name}" for one in found)]
    cells = [(f"{one.used_mib}Mi", _requested(one), f"{one.advised_mib}Mi") for one in found]
    rows = named_rows(list(zip(names, aligned([_HEADINGS, *cells]), strict=True)), width)
    heading = f"Uses more memory than it requests ({len(found)})"
    return Section(heading, [*rows, *why([_WHY], width), *to_do([_DO], width)])


def _requested(one: LowRequest) -> str:
    if not one.is_request_known:
        return "less"
    return f"{one.requested_bytes // MIB}Mi" if one.requested_bytes else "none"


def document(one: LowRequest) -> Json:
    """Return one workload's use and requests as JSON."""
    workload = one.workload
    return {
        "namespace": workload.namespace,
        "name": workload.name,
        "kind": "Pod" if workload.kind == "pod" else workload.kind,
        "usedBytes": one.used_mib * MIB,
        "requestedBytes": one.requested_bytes if one.is_request_known else None,
        "advisedRequest": f"{one.advised_mib}Mi",
    }
