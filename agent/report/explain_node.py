"""Formats the explanation of why a node stays or is disrupted, and how long it took to start, as text and as JSON."""

from agent.core.explain_node import Cause, NodeExplained
from agent.core.lifecycle.startup import Startup
from agent.model.reasons import count
from agent.report.amounts import step_name
from agent.report.json_text import API_VERSION, Json, dollars, pretty

_VERDICTS = {
    "Fixed": "stays",
    "Starting": "is still starting",
    "Stays": "stays",
    "Goes": "is being disrupted",
    "Leaving": "is being removed",
}
_STEP_ENDS = {
    "request": "EC2 launched the instance",
    "boot": "its userData began",
    "userData": "it called kubeadm join",
    "join": "its Node existed",
    "ready": "it was ready for pods",
    "firstPod": "a pod that had waited for it ran",
}
_IMAGES = {True: ", from a baked image", False: ", from a plain image", None: ""}


def node_text(explained: NodeExplained) -> str:
    """Return a node's explanation as text: the verdict, one line per disruption reason, the steps of its start.

    ``!`` marks a reason that applies but is blocked, ``x`` a reason that does not apply.
    """
    price = f"${dollars(explained.price_nano_usd):.4f}/h" if explained.price_nano_usd else ""
    pods = f"{count(len(explained.pods), 'pod')} would have to move" if explained.pods else ""
    kind = " ".join(part for part in (explained.capacity_type, explained.instance_type, explained.zone) if part)
    about = ", ".join(
        part for part in (kind, f"NodePool {explained.pool}" if explained.pool else "", price, pods) if part
    )
    lines = [
        f"node {explained.node} {_VERDICTS[explained.state]}: {explained.message}",
        *([f"  {about}"] if about else []),
    ]
    if explained.causes:
        lines += ["", "Reasons to disrupt it:", *map(_cause_line, explained.causes)]
    if explained.startup is not None:
        lines += ["", *_startup_lines(explained.startup)]
    return "\n".join(lines) + "\n"


def _startup_lines(startup: Startup) -> list[str]:
    """Return a heading, and a line for each finished step of the node's start."""
    ready = startup.ready_seconds
    heading = f"It was ready {ready}s after its NodeClaim was created" if ready is not None else "Its start so far"
    width = max(len(step_name(step)) for step in startup.steps)
    lines = [f"{heading}{_IMAGES[startup.baked]}:"]
    for step, seconds in startup.steps.items():
        lines.append(f"  {step_name(step):{width}}  {seconds:>3}s  until {_STEP_ENDS[step.rpartition('+')[2]]}")
    if any("+" in step for step in startup.steps):
        lines.append(
            "  Steps with a + are counted together, because it is not known when one ended and the next began."
        )
    return lines


def _cause_line(cause: Cause) -> str:
    return f"  ! {cause.reason}, but {cause.message}" if cause.applies else f"  x {cause.reason}: no, {cause.message}"


def node_json(explained: NodeExplained) -> bytes:
    """Return a node's explanation as JSON."""
    startup = explained.startup
    body: Json = {
        "apiVersion": API_VERSION,
        "kind": "Explanation",
        "node": explained.node,
        "state": explained.state,
        "message": explained.message,
        "nodeClaim": explained.claim,
        "nodePool": explained.pool,
        "instanceType": explained.instance_type,
        "capacityType": explained.capacity_type,
        "zone": explained.zone,
        "price": dollars(explained.price_nano_usd) if explained.price_nano_usd else None,
        "pods": explained.pods,
        "reasons": [
            {"reason": c.reason, "applies": c.applies, "blocker": c.blocker, "message": c.message}
            for c in explained.causes
        ],
        "startup": startup and {"steps": startup.steps, "readySeconds": startup.ready_seconds, "baked": startup.baked},
    }
    return pretty(body)
