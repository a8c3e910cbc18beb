"""`joinery plan`: shows what the daemon would do, without doing it.

The daemon's decision is a pure function from a *snapshot* (all objects and settings at one moment) to a *plan* (the
launches and disruptions of one cycle). This command builds a snapshot from the live cluster, from manifests or from a
saved file, makes the same decision, and prints the plan. ``agent.cli.planning.plan_options`` has the input options,
and passes them to the command as ``plan_input``.

With --with or --without, it instead simulates cycles until the cluster settles, once as it is and once with the edits,
and prints the difference.
"""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

from agent.cli.kubeconfig_options import echo
from agent.cli.options import parse_object_references
from agent.cli.planning import plan_options
from agent.cli.planning.plan_options import PlanInput
from agent.model.inputs.snapshot import Snapshot
from agent.model.messages.quoting import shell_quote
from agent.model.plan import Plan
from agent.model.reasons import describe_os_error
from agent.report.formatting.json_output import encode_indented_json
from agent.report.plans import plan_json, plan_text, snapshot_file

_EXIT_CODE_CHANGES = 2
"""With --detailed-exitcode: the plan has something to do, or the edits make a difference."""
EXAMPLES = """\b
Examples:
  joinery plan
  joinery plan -f examples/worker-scalable.yaml -f examples/five-scan-workers.yaml
  joinery plan --with nodepool.yaml
  kubectl get nodepools,ec2nodeclasses,nodeclaims,nodes,pods,daemonsets,pdb,pvc,pv,sc -A -o json | joinery plan -f -
"""


@click.command(name="plan", epilog=EXAMPLES)
@plan_options.add_input_options
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
@click.option("--what", type=click.Choice(["provision", "disrupt", "all"]), default="all", show_default=True)
@click.option("--detailed-exitcode", is_flag=True, help="Exit with code 2 if there is something to do.")
@click.option(
    "--with",
    "edits",
    multiple=True,
    metavar="FILE",
    help="Preview how applying these manifests would change the plan, and show only the differences. May be "
    "repeated; - is standard input.",
)
@click.option(
    "--without",
    "removed",
    multiple=True,
    metavar="KIND/NAME",
    callback=parse_object_references,
    help="Preview how the plan would change if you deleted this object, such as nodepool/spot. May be repeated.",
)
@click.option(
    "--save",
    metavar="FILE",
    help="Save the cluster state that the plan is based on to a file, for a bug report. --snapshot repeats the plan "
    "from that file.",
)
def plan(
    *,
    plan_input: PlanInput,
    output: str,
    what: str,
    detailed_exitcode: bool,
    edits: tuple[str, ...],
    removed: tuple[tuple[str, str], ...],
    save: str | None,
) -> None:
    """Show which nodes would be launched and disrupted now, and why.

    Nothing is changed. With --with or --without, the command simulates the effect of an edit until the cluster is
    stable.

    Exit codes: 0 success, 1 invalid input, 64 usage error; with --detailed-exitcode, 2 if there is something to do.
    """
    if edits or removed:
        if what != "all" or save is not None:
            raise click.UsageError("--what and --save cannot be used with --with or --without")
        _plan_edits(plan_input, plan_options.ProposedEdits(edits, removed), output, detailed_exitcode=detailed_exitcode)
        return

    result = plan_options.load_and_plan(plan_input, disrupt=what != "provision")
    if what == "disrupt":
        result = plan_options.keep_only_disruptions(result)
    if save is not None:
        _save_snapshot(result.snapshot, save)

    # Notes on manifests in files were already printed when the files were read.
    if plan_input.is_live_cluster:
        plan_options.show_notes(_manifest_notes(result.snapshot))
    plan_options.print_notes(plan_input, result)
    _print_plan(result.snapshot, result.plan, output)
    if detailed_exitcode and (result.plan.launches or plan_json.disruptions(result.plan)):
        raise click.exceptions.Exit(_EXIT_CODE_CHANGES)


def _manifest_notes(snapshot: Snapshot) -> Iterator[str]:
    """Yield the notes that validation has made on the cluster's NodePools and EC2NodeClasses."""
    for kind, manifests in (("NodePool", snapshot.pools), ("EC2NodeClass", snapshot.classes)):
        for manifest in manifests:
            for note in manifest.notes:
                yield f"cluster: {kind}/{manifest.name}: {note}"


def _save_snapshot(snapshot: Snapshot, file: str) -> None:
    try:
        Path(file).write_bytes(snapshot_file.encode(snapshot))
    except OSError as error:
        raise click.ClickException(f"{file}: cannot be written: {describe_os_error(error)}") from error


def _plan_edits(
    plan_input: PlanInput, edits: plan_options.ProposedEdits, output: str, *, detailed_exitcode: bool
) -> None:
    """Run the command for --with and --without: print how the forecast differs with the edits."""
    from agent.cli.planning.edited_snapshots import read_edited_snapshots  # noqa: PLC0415 - slow imports, needed only for edits
    from agent.core.forecast.future_cycles import compare_forecasts, run_forecast  # noqa: PLC0415
    from agent.report.plans import forecast_text  # noqa: PLC0415
    from agent.report.records.dry_run_totals import fixed_nodes  # noqa: PLC0415

    snapshots = read_edited_snapshots(plan_input, edits)
    before = run_forecast(snapshots.before)
    after = run_forecast(snapshots.after)
    # Pods whose node the edits delete have to move too, although no simulated cycle evicts them.
    after = msgspec.structs.replace(after, evicted_pods=after.evicted_pods | snapshots.displaced_pods)

    # The notes, and the plan in the JSON output, are those of the first cycle after the edits.
    first_cycle = plan_options.PlanResult(
        snapshots.after, after.first_plan, snapshots.daemon_limits, snapshots.bundled_types
    )
    plan_options.print_notes(plan_input, first_cycle)
    # Fixed nodes are those that Joinery did not launch.
    removed_fixed_nodes = [node.name for node in fixed_nodes(snapshots.before) if ("node", node.name) in edits.removed]
    if removed_fixed_nodes:
        command = f"`joinery replace --dry-run {shell_quote(*removed_fixed_nodes)}`"
        plan_options.show_notes([f"these prices exclude fixed nodes; to see their cost: {command}"])

    changes = compare_forecasts(before, after)
    if output == "json":
        effect = forecast_text.document(before, after, changes) | {"notLookedUp": snapshots.not_looked_up}
        document = plan_json.document(first_cycle.plan) | {"edits": effect}
        click.echo(encode_indented_json(document).decode())
    else:
        use_color = _should_use_color()
        text = forecast_text.render(before, after, changes, colour=use_color, unknown=snapshots.not_looked_up)
        echo(text, nl=False, color=use_color)
    # What the edits select in EC2, such as subnets, is not looked up. Such an edit may have an effect, so it counts.
    may_have_effect = snapshots.not_looked_up or snapshots.displaced_pods or not changes.is_empty
    if detailed_exitcode and may_have_effect:
        raise click.exceptions.Exit(_EXIT_CODE_CHANGES)


def _should_use_color() -> bool:
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR")


def _print_plan(snapshot: Snapshot, cycle_plan: Plan, output: str) -> None:
    if output == "json":
        click.echo(plan_json.encode(cycle_plan).decode())
        return
    use_color = _should_use_color()
    echo(plan_text.render(snapshot, cycle_plan, colour=use_color), nl=False, color=use_color)
