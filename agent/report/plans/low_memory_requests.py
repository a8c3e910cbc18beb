"""Formats the part of `joinery workloads` that lists the workloads which use more memory than they request.

kube-scheduler places pods by their requests, so such pods can overfill a node. Each row shows one pod's peak use, its
request, and the recommended request. ``core.forecast.low_memory_requests`` computes these.
"""

from collections.abc import Sequence
from typing import Final

from agent.core.forecast.low_memory_requests import LowRequest
from agent.core.memory_usage.safety_margin import MIB
from agent.report.formatting.columns import align_columns
from agent.report.formatting.json_output import Json
from agent.report.plans.workloads_summary import Section, format_advice_lines, format_reasons, named_rows

_HEADINGS: Final = ("USES", "REQUESTS", "SHOULD REQUEST")
_EXPLANATION: Final = (
    "kube-scheduler places pods by their requests, so these pods can exhaust a node's memory and be evicted"
)
_ADVICE: Final = (
    "raise resources.requests.memory until a pod's containers together request the amount under SHOULD REQUEST"
)


def section(low_requests: Sequence[LowRequest], width: int) -> Section:
    """Return the section of the screen, with a row for each workload. ``low_requests`` must not be empty."""
    names = [""]  # the row of headings has no name
    cells = []
    for request in low_requests:
        names.append(f"{request.workload.namespace}/{request.workload.name}")
        cells.append((f"{request.used_mib}Mi", _request_cell(request), f"{request.advised_mib}Mi"))

    figures = align_columns([_HEADINGS, *cells])
    rows = named_rows(list(zip(names, figures, strict=True)), width)
    heading = f"Uses more memory than it requests ({len(low_requests)})"
    return Section(heading, [*rows, *format_reasons([_EXPLANATION], width), *format_advice_lines([_ADVICE], width)])


def _request_cell(request: LowRequest) -> str:
    if not request.is_request_known:
        return "less"  # the workload has no pod at the moment, but an earlier one requested less than it used
    return f"{request.requested_bytes // MIB}Mi" if request.requested_bytes else "none"


def document(request: LowRequest) -> Json:
    """Return one workload's use and requests as JSON."""
    workload = request.workload
    return {
        "namespace": workload.namespace,
        "name": workload.name,
        "kind": "Pod" if workload.kind == "pod" else workload.kind,
        "usedBytes": request.used_mib * MIB,
        "requestedBytes": request.requested_bytes if request.is_request_known else None,
        "advisedRequest": f"{request.advised_mib}Mi",
    }
