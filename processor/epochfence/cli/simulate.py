"""`epochfence simulate`: runs event traces through the protocol and through a last-writer-wins baseline."""

import json
import sys
from pathlib import Path
from shutil import get_terminal_size
from typing import Annotated

import typer

from epochfence.cli._streams import notify, print_json
from epochfence.cli.fold import RulesVersion, resolve_parameters
from epochfence.errors import UsageError
from epochfence.simulation.controls import CONTROL_DESCRIPTIONS, parse_control
from epochfence.simulation.policies import LEGEND, compare_policies, format_narrow, format_table
from epochfence.simulation.simulate import TraceResult, as_json, format_report
from epochfence.simulation.simulate import simulate as run_trace
from epochfence.simulation.traces import ALL_TRACES, DEFAULT_TRACES, TEMPLATE, NamedTrace, from_chunks, get_trace
from epochfence.text.formatting import printable
from epochfence.text.input import iter_chunks

_DEFAULT_SEED = 1
_DEFAULT_CALLS = 5_000
MAX_EXIT_CODE = 100  # exit codes wrap at 256, and shells use those above 125 themselves

_CONTROLS_HELP = "; ".join(f"{control}: {description}" for control, description in CONTROL_DESCRIPTIONS.items())


def register(app: typer.Typer) -> None:
    example = "Example: epochfence simulate --inject late_success_after_compensate --control no-fence"
    app.command("simulate", epilog=example)(simulate)


def simulate(
    trace_name: Annotated[
        str | None, typer.Option("--inject", metavar="TRACE", help="Run this built-in trace only.", show_default=False)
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
            help="Decide lines of --trace-file that are not events, as `fold` does. Without it they are an error.",
        ),
    ] = False,
    control: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help=f"Break one rule, to see the checks fail. {_CONTROLS_HELP}.", show_default=False
        ),
    ] = None,
    run_all: Annotated[bool, typer.Option("--all", help="Run every built-in trace.")] = False,
    template: Annotated[bool, typer.Option("--template", help="Print a trace that you can edit.")] = False,
    rules_version: RulesVersion = None,
    policies: Annotated[
        bool, typer.Option("--policies", help="Compare the four policies on the same random workload.")
    ] = False,
    seed: Annotated[
        int, typer.Option(min=0, metavar="N", help="With --policies: seed of the workload.")
    ] = _DEFAULT_SEED,
    calls: Annotated[
        int, typer.Option(min=1, max=1_000_000, metavar="N", help="With --policies: number of calls.")
    ] = _DEFAULT_CALLS,
    json_output: Annotated[bool, typer.Option("--json", help="Print the results as one JSON object.")] = False,
) -> None:
    """Run traces of events through the protocol, and check its properties. No broker is needed.

    Each trace also runs through a planner without epochs, where the last writer wins. The output shows both results.
    Without an option, the command runs eight built-in traces.

    The exit code is the number of failed traces, at most 100. After a wrong option or file it is 2, and the output has
    no line `failed=`.
    """
    if not policies and (seed, calls) != (_DEFAULT_SEED, _DEFAULT_CALLS):
        notify("--seed and --calls have no effect without --policies: add it, or leave them out")
    if policies or template:
        selects_traces = trace_name is not None or trace_file is not None or run_all
        if selects_traces or control is not None or (policies and template):
            raise UsageError("use --policies or --template alone, without --inject, --trace-file, --all or --control")
        if policies and rules_version is not None:
            raise UsageError("--policies always uses the newest rules: leave out --rules-version")
        if template:
            typer.echo(TEMPLATE, nl=False)
        else:
            _print_policies(seed, calls, json_output)
        return
    broken_rule = None if control is None else parse_control(control)
    traces = _select_traces(trace_name, trace_file, run_all, allow_undecodable)
    # Built-in traces have fixed expected results, so the user's settings apply only to --trace-file.
    parameters = resolve_parameters({"rules_version": rules_version}, use_settings=trace_file is not None)
    runs = [run_trace(trace, broken_rule, parameters) for trace in traces]
    if trace_file is not None:
        _report_undecodable_lines(runs[0])
    raise typer.Exit(min(_print_runs(runs, json_output), MAX_EXIT_CODE))


def _print_runs(runs: list[TraceResult], json_output: bool) -> int:
    """Print the runs and return how many failed."""
    failed = sum(bool(run.failures) for run in runs)
    if json_output:
        print_json({"runs": [as_json(run) for run in runs], "failed": failed, "traces": len(runs)})
        return failed
    for run in runs:
        typer.echo("\n".join(format_report(run)))
    typer.echo(f"failed={failed} / {len(runs)}")
    return failed


def _print_policies(seed: int, calls: int, json_output: bool) -> None:
    if not json_output:
        typer.echo(f"seed={seed} calls={calls}")  # printed first, so that an interrupted run can be repeated
    results = compare_policies(seed, calls)
    if json_output:
        typer.echo(json.dumps({"seed": seed, "calls": calls, "policies": [run._asdict() for run in results]}))
        return
    lines = [*format_table(results), *LEGEND]
    if sys.stdout.isatty() and (width := get_terminal_size().columns) < max(map(len, lines)):
        lines = list(format_narrow(results, width))
    typer.echo("\n".join(lines))


def _select_traces(
    trace_name: str | None, trace_file: Path | None, run_all: bool, allow_undecodable: bool
) -> tuple[NamedTrace, ...]:
    if allow_undecodable and trace_file is None:
        raise UsageError("--allow-undecodable needs --trace-file")
    if (trace_name is not None) + (trace_file is not None) + run_all > 1:
        raise UsageError("choose one of --inject, --trace-file and --all")
    if trace_name is not None:
        return (get_trace(trace_name),)
    if trace_file is not None:
        return (_read_trace(trace_file, allow_undecodable),)
    return ALL_TRACES if run_all else DEFAULT_TRACES


def _report_undecodable_lines(run: TraceResult) -> None:
    """Warn about each line that is not an event. Raises UsageError if the trace has no events at all."""
    if len(run.not_events) == len(run.decisions):
        first_problem = next((f"line {index + 1}: {reason}" for index, reason in run.not_events), "it is empty")
        raise UsageError(f"no line of {run.trace.name} is an event: {first_problem}")
    for line_index, reason in run.not_events:
        message = f"{run.trace.name}: line {line_index + 1} is not a valid event ({reason}): decided UNDECODABLE"
        typer.echo(printable(message), err=True)


def _read_trace(path: Path, allow_undecodable: bool) -> NamedTrace:
    try:
        with path.open("rb") as file:
            return from_chunks(path.name, iter_chunks(file), allow_undecodable=allow_undecodable)
    except OSError as error:
        advice = "Create one with `--template > FILE`, or name a built-in trace with --inject"
        raise UsageError(f"cannot read the trace file {path}: {error.strerror}. {advice}") from None
