"""`epochfence explore`: bounded model checking of the production state machine.

- By default, explore every interleaving of one call's events. --break drops a `Promise`, an assumption about a
  participant, to show why the protocol needs it. --policy sets whether a timed-out call is undone or run again
  (REPLAY), and --orphans what happens to the side effect of a rejected late result.
- --two-calls checks that two calls are independent.
- --seal checks the rule that a decision counts only once a checkpoint follows it.
"""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from epochfence.cli._file_arguments import check_output_file, write_output_file
from epochfence.cli._streams import notify
from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import Orphans, Policy
from epochfence.simulation.exploration_report import as_json, format_report, has_passed, render_diagram, to_trace_lines
from epochfence.simulation.explorer import Explorer
from epochfence.simulation.independence import explore_two_calls
from epochfence.simulation.seal_scenarios import explore_seal
from epochfence.simulation.world import PROMISE_DESCRIPTIONS, ExplorationSettings, Promise

_PROMISES_HELP = "; ".join(f"{promise}: {text}" for promise, text in PROMISE_DESCRIPTIONS.items())


def register(app: typer.Typer) -> None:
    app.command("explore", epilog="Example: epochfence explore --break final --trace counterexample.jsonl")(explore)


def explore(
    policy: Annotated[
        str, typer.Option(metavar="POLICY", help="Policy of the call: COMPENSATE or REPLAY.")
    ] = "COMPENSATE",
    orphans: Annotated[
        str, typer.Option(metavar="ORPHANS", help="REPORT if no effect can follow an undo, else COMPENSATE.")
    ] = "REPORT",
    idempotent: Annotated[bool, typer.Option("--idempotent", help="Let the tool run twice for one dispatch.")] = False,
    epochs: Annotated[int, typer.Option(min=2, max=8, metavar="N", help="Field `max_epochs` of the call.")] = 3,
    duplicates: Annotated[
        int, typer.Option(min=0, max=9, metavar="N", help="Number of results that arrive twice.")
    ] = 1,
    deliveries: Annotated[int, typer.Option(min=1, max=9, metavar="N", help="How often a dispatch may arrive.")] = 2,
    steps: Annotated[int | None, typer.Option(min=1, metavar="N", help="Stop after this many steps.")] = None,
    states: Annotated[
        int, typer.Option(min=1, metavar="N", help="Stop after N states. A million take 250 MB.")
    ] = 2_000_000,
    hostile: Annotated[
        int, typer.Option(min=0, max=3, metavar="N", help="Number of events from a hostile sender.")
    ] = 0,
    broken_promise: Annotated[
        str | None,
        typer.Option(
            "--break",
            metavar="PROMISE",
            help=f"Let a participant break this promise. {_PROMISES_HELP}.",
            show_default=False,
        ),
    ] = None,
    two_calls: Annotated[
        bool,
        typer.Option(
            "--two-calls", help="Check that two calls do not affect each other. This writes no trace and no diagram."
        ),
    ] = False,
    trace: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write the counterexample as a trace for `simulate --trace-file`."),
    ] = None,
    diagram_file: Annotated[
        Path | None, typer.Option("--diagram", metavar="FILE", help="Write the counterexample as a Mermaid diagram.")
    ] = None,
    json_output: Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")] = False,
    seal: Annotated[
        bool,
        typer.Option(
            "--seal",
            help="Explore a Kafka commit that arrives late, instead of a call. Only --states and --json apply.",
        ),
    ] = False,
    context: typer.Context = None,  # type: ignore[assignment]  # injected by Typer; only used for --seal
) -> None:
    """Model-check the protocol: explore every interleaving of one call's events, up to a bound.

    Events may be delayed, duplicated or lost. If a property is violated, as expected with --break, it prints the
    shortest counterexample and exits with 1. It also exits with 1 if a complete run misses a rule that it should reach.

    Some counterexamples contradict only the outside world: the log says "released", and the seat is taken. `simulate`
    finds no error in such a trace, because it sees only the log.
    """
    check_output_file("--trace", trace)
    check_output_file("--diagram", diagram_file)
    if seal:
        _validate_seal_options(context)
        _run_seal(states, json_output)
    policy = _parse_choice("--policy", policy, (Policy.COMPENSATE, Policy.REPLAY))
    orphans = _parse_choice("--orphans", orphans, (Orphans.REPORT, Orphans.COMPENSATE))
    settings = ExplorationSettings(
        policy=Policy(policy),
        orphans=Orphans(orphans),
        idempotent=idempotent,
        epochs=epochs,
        duplicates=duplicates,
        deliveries=deliveries,
        hostile=hostile,
        broken=None if broken_promise is None else Promise(_parse_choice("--break", broken_promise, tuple(Promise))),
    )
    _validate_broken_promise(settings)
    if two_calls:
        if trace or diagram_file:
            notify("--trace and --diagram have no effect with --two-calls: leave them out")
        _run_two_calls(settings, steps, states, json_output)
    result = Explorer(settings).run(steps, states)
    if result.counterexample is not None:
        if trace is not None:
            write_output_file(trace, b"".join(line + b"\n" for line in to_trace_lines(result.counterexample)))
        if diagram_file is not None:
            write_output_file(diagram_file, render_diagram(result.counterexample).encode())
    typer.echo(json.dumps(as_json(result)) if json_output else "\n".join(format_report(result)))
    raise typer.Exit(0 if has_passed(result) else 1)


def _validate_seal_options(context: typer.Context) -> None:
    for option in context.command.params:
        is_set = context.params[option.name or ""] != option.default
        if is_set and option.opts[0] not in ("--seal", "--states", "--json", "--config"):
            raise UsageError(f"{option.opts[0]} has no effect with --seal: leave it out")


def _parse_choice(option: str, text: str, choices: tuple[str, ...]) -> str:
    for choice in choices:
        if choice.lower() == text.lower():
            return choice
    raise UsageError(f"invalid {option} {text!r}: choose from {', '.join(choices)}")


def _validate_broken_promise(settings: ExplorationSettings) -> None:
    promise = settings.broken
    if promise is not None and promise not in settings.required_promises():
        required = ", ".join(settings.required_promises())
        raise UsageError(f"with these options the protocol does not need the promise {promise}. It needs: {required}")


def _run_two_calls(settings: ExplorationSettings, steps: int | None, max_states: int, json_output: bool) -> NoReturn:
    result = explore_two_calls(settings, steps, max_states)
    if json_output:
        typer.echo(json.dumps({**asdict(result), "seconds": round(result.seconds, 3)}))
    else:
        coverage = "every state within the bounds" if result.complete else "cut off by a bound"
        verdict = "OK: neither call touches the other" if result.broken is None else f"FAIL: {result.broken}"
        typer.echo(
            f"EXPLORE two calls, states={result.states} depth={result.depth}: {coverage}\n"
            f"pairs of the states of one call={result.expected} time={result.seconds:.1f} s\n"
            f"PROPERTY {verdict}"
        )
    raise typer.Exit(result.broken is not None)


def _run_seal(max_states: int, json_output: bool) -> NoReturn:
    result = explore_seal(max_states)
    if json_output:
        typer.echo(json.dumps(result._asdict()))
    else:
        coverage = "every order" if result.complete else "cut off by a bound"
        typer.echo(f"EXPLORE seal, orders={result.orders} races={result.races}: {coverage}")
        failures = [f"PROPERTY FAIL: {reason} ({count} times)" for reason, count in result.broken.items()]
        typer.echo("\n".join(failures) or "PROPERTY OK: readers act on exactly one decision for each input")
    raise typer.Exit(bool(result.broken))
