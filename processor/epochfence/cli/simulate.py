"""`epochfence simulate`: runs event traces through the protocol and through a last-writer-wins baseline.

A *control* is a negative control: it breaks one protocol rule, to show that the property checks then fail.
"""

import json
import sys
from pathlib import Path
from shutil import get_terminal_size
from typing import Annotated

import typer

from epochfence.cli._streams import print_json
from epochfence.cli.fold import RulesVersion, parameters_in_force
from epochfence.errors import UsageError
from epochfence.simulation.controls import WHAT_IS_WRONG, control_named
from epochfence.simulation.policies import LEGEND, narrow, side_by_side, table
from epochfence.simulation.simulate import TraceResult, as_json, report
from epochfence.simulation.simulate import simulate as run_trace
from epochfence.simulation.traces import ALL, EIGHT, TEMPLATE, NamedTrace, from_chunks, named
from epochfence.text.input import chunks_of
from epochfence.text.printable import printable

MAX_EXIT_CODE = 100
"""Exit codes wrap at 256, and shells use the codes above 125 themselves."""

_CONTROLS = "; ".join(f"{control}: {wrong}" for control, wrong in WHAT_IS_WRONG.items())


def register(app: typer.Typer) -> None:
    """Add the subcommand to the command line."""
    app.command(
        "simulate", epilog="Example: epochfence simulate --inject late_success_after_compensate --control no-fence"
    )(simulate)


def simulate(
    inject: Annotated[
        str | None, typer.Option(metavar="TRACE", help="Run this built-in trace only.", show_default=False)
    ] = None,
    trace_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Run your own trace: one event on each line, as for `fold`.", show_default=False
        ),
    ] = None,
    allow_undecodable: Annotated[
        bool,
        typer.Option(
            "--allow-undecodable",
            help="Decide lines of --trace-file that are no events, as `fold` does. Without it they are an error.",
        ),
    ] = False,
    control: Annotated[
        str | None,
        typer.Option(metavar="NAME", help=f"Break one rule, to see the checks fail. {_CONTROLS}.", show_default=False),
    ] = None,
    everything: Annotated[bool, typer.Option("--all", help="Run every built-in trace.")] = False,
    template: Annotated[bool, typer.Option("--template", help="Print a trace that you can edit.")] = False,
    rules_version: RulesVersion = None,
    policies: Annotated[
        bool, typer.Option("--policies", help="Compare the four policies on the same random workload.")
    ] = False,
    seed: Annotated[int, typer.Option(min=0, metavar="N", help="With --policies: seed of the workload.")] = 1,
    calls: Annotated[
        int, typer.Option(min=1, max=1_000_000, metavar="N", help="With --policies: number of calls.")
    ] = 5_000,
    as_one_json: Annotated[bool, typer.Option("--json", help="Print the results as one JSON object.")] = False,
) -> None:
    """Run traces of events through the protocol, and check its properties. No broker is needed.

    Each trace also runs through a planner without epochs, where the last writer wins. The output shows both results.
    Without an option, the command runs eight built-in traces.

    The exit code is the number of failed traces, at most 100. After a wrong option or file it is 2, and the output has
    no line `failed=`.
    """
    if policies or template:
        if (inject, trace_file, control, everything, policies and template) != (None, None, None, False, False):
            raise UsageError("--policies and --template need no trace and no --control, and exclude each other")
        if policies and rules_version is not None:
            raise UsageError("--policies always uses the newest rules: leave out --rules-version")
        typer.echo(TEMPLATE, nl=False) if template else _print_policies(seed, calls, as_one_json)
        return
    left_out = None
    if control is not None:
        left_out = control_named(control)
    traces = _traces(inject, trace_file, everything, allow_undecodable)
    # Built-in traces have fixed expected results, so the user's settings apply only to --trace-file.
    parameters = parameters_in_force({"rules_version": rules_version}, may_be_set=trace_file is not None)
    runs = [run_trace(trace, left_out, parameters) for trace in traces]
    if trace_file is not None:
        _name_what_is_no_event(runs[0])
    raise typer.Exit(min(_print(runs, as_one_json), MAX_EXIT_CODE))


def _print(runs: list[TraceResult], as_one_json: bool) -> int:
    """Print the runs and return how many failed."""
    failed = sum(bool(run.failures) for run in runs)
    if as_one_json:
        data = {"runs": [as_json(run) for run in runs], "failed": failed, "traces": len(runs)}
        print_json(json.dumps(data, ensure_ascii=False).encode() + b"\n")
        return failed
    for run in runs:
        typer.echo("\n".join(report(run)))
    typer.echo(f"failed={failed} / {len(runs)}")
    return failed


def _print_policies(seed: int, calls: int, as_one_json: bool) -> None:
    if not as_one_json:
        typer.echo(f"seed={seed} calls={calls}")  # printed first, so that an interrupted run can be repeated
    measured = side_by_side(seed, calls)
    if as_one_json:
        data = {"seed": seed, "calls": calls, "policies": [run._asdict() for run in measured]}
        typer.echo(json.dumps(data))
        return
    lines = [*table(measured), *LEGEND]
    width = None
    if sys.stdout.isatty():
        width = get_terminal_size().columns
    typer.echo("\n".join(lines if width is None or width >= max(map(len, lines)) else narrow(measured, width)))


def _traces(
    inject: str | None, trace_file: Path | None, everything: bool, allow_undecodable: bool
) -> tuple[NamedTrace, ...]:
    if allow_undecodable and trace_file is None:
        raise UsageError("--allow-undecodable needs --trace-file")
    if (inject is not None) + (trace_file is not None) + everything > 1:
        raise UsageError("choose one of --inject, --trace-file and --all")
    if inject is not None:
        return (named(inject),)
    if trace_file is not None:
        return (_read(trace_file, allow_undecodable),)
    if everything:
        return ALL
    return EIGHT


def _name_what_is_no_event(run: TraceResult) -> None:
    """Warn about each line that is not an event. Raises UsageError if the trace has no events at all."""
    if len(run.not_events) == len(run.decisions):
        if run.not_events:
            number, cause = run.not_events[0]
            why = f": line {number + 1}: {cause}"
        else:
            why = ": it is empty"
        raise UsageError(f"no line of {run.trace.name} is an event{why}")
    for number, why in run.not_events:
        said = f"{run.trace.name}: line {number + 1} is no event ({why}): decided UNDECODABLE"
        typer.echo(printable(said), err=True)


def _read(path: Path, allow_undecodable: bool) -> NamedTrace:
    try:
        with path.open("rb") as file:
            return from_chunks(path.name, chunks_of(file), allow_undecodable=allow_undecodable)
    except OSError as error:
        raise UsageError(f"cannot read the trace file {path}: {error.strerror}") from None
