"""`joinery explain`: says why a pod, workload, node, NodePool or ProvisioningRequest is in its current state.

An explanation has up to two parts:

* The *present* comes from a snapshot (all objects and settings at one moment, from the cluster or from files) and
  from the plan that the daemon would make for it.
* The *past* comes from the daemon's history file, "the record". It covers pods, workloads and nodes.

Each part is printed even if the other is not available. So a pod that was deleted an hour ago is still explained.
The parts are in ``agent.cli.explaining``.
"""

from pathlib import Path

import click
import msgspec

from agent.cli.explaining.absent_objects import absence_error, explain_absence
from agent.cli.explaining.past import past_of, past_text, read_history
from agent.cli.explaining.present import Absent, Explanation, explain_present, relevant_plan
from agent.cli.explaining.target import KINDS_WITH_HISTORY, Kind, parse_target
from agent.cli.installer.git_directory_files import default_git_directory
from agent.cli.kubeconfig_options import format_suggested_commands
from agent.cli.options import record_option
from agent.cli.planning import plan_options
from agent.cli.planning.plan_options import PlanInput
from agent.report.formatting.json_output import encode_indented_json
from agent.report.records.object_history import ObjectHistory

EXAMPLES = """\b
Examples:
  joinery explain pod/shop/cart-7d4b9
  joinery explain deployment/cart -n shop
  joinery explain node/i-0123456789abcdef0
  joinery explain node worker-1
  joinery explain nodepool/worker-scalable
  joinery explain provreq/ml/train-1
  joinery explain pod/scan-worker-0 -f examples/worker-scalable.yaml -f examples/five-scan-workers.yaml
"""


@click.command(name="explain", epilog=EXAMPLES)
@click.argument("target", metavar="TARGET")
@click.argument("name", metavar="[NAME]", required=False)
@plan_options.add_input_options
@click.option(
    "-n", "--namespace", metavar="NAME", help="Namespace of the pod, workload or request.  [default: default]"
)
@record_option
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    help="The directory that the installer wrote. It lists the control plane hosts, from which this command "
    "fetches Joinery's history.  [default: joinery]",
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def explain(
    *,
    target: str,
    name: str | None,
    plan_input: PlanInput,
    namespace: str | None,
    record: Path | None,
    folder: Path | None,
    output: str,
) -> None:
    """Explain why a pod is pending or was evicted, why a node is kept or removed, or what a NodePool launches.

    TARGET is pod/NAME, pod/NAMESPACE/NAME, deployment/NAME, statefulset/NAME, job/NAME, cronjob/NAME, node/NAME,
    nodepool/NAME, or provreq/NAME for a ProvisioningRequest. As with kubectl, you can use a space instead of the first
    slash. A name without a kind refers to a node. For a workload, the pod in the worst state is explained.

    For a pod, workload or node, even a deleted one, the command also shows what Joinery did to it, when and why, and
    how long the workload was pending or had reduced availability. This comes from the daemon's history, which is
    fetched over SSH if you are on another computer.

    Exit codes: 0 success, 1 invalid input or no such object, 64 usage error.
    """
    kind, object_name = parse_target(target if name is None else f"{target}/{name}", namespace)
    history = (
        read_history(plan_input, record, folder or default_git_directory()) if kind in KINDS_WITH_HISTORY else None
    )

    try:
        result = plan_options.load_and_plan(plan_input)
    except click.ClickException:
        # The past is needed most when something is down, so print it before the error.
        if history is not None and output == "text":
            recorded_past = past_of(history, kind, object_name, snapshot=None)
            if recorded_past.events:
                click.echo(past_text(recorded_past), nl=False)
        raise

    past: ObjectHistory | None = None
    if history is not None:
        history.now = result.snapshot.now  # a saved snapshot is explained as of its own time
        past = past_of(history, kind, object_name, result.snapshot)
    # Only the notes use the reduced plan. The explanation needs the whole one.
    result_for_notes = msgspec.structs.replace(result, plan=relevant_plan(result, kind, object_name))
    plan_options.print_notes(
        plan_input, result_for_notes, shows_prices=bool(result.snapshot.pools) or kind is Kind.NODE
    )

    try:
        explanation = explain_present(plan_input, result, kind, object_name)
    except Absent as absent:
        if past is None or not past.events:
            raise absence_error(absent, history, result.snapshot, is_bare_name=object_name == target) from None
        explanation = explain_absence(absent, history)
    _print_explanation(explanation, past, output)


def _print_explanation(explanation: Explanation, past: ObjectHistory | None, output: str) -> None:
    if output == "json":
        document = msgspec.json.decode(explanation.json)
        if past is not None:
            document |= {
                "recordedSince": past.since,
                "podsRecordedSince": past.pods_since,
                "recordGaps": past.gaps,
                "past": past.events,
            }
        click.echo(encode_indented_json(document))
        return
    text = format_suggested_commands(explanation.text)
    if past is not None:
        text += f"\n{past_text(past)}"
    click.echo(text, nl=False)
