"""`epochfence send`: writes events from standard input to their topics."""

import json
import sys
from typing import Annotated

import typer

from epochfence.broker import find_log
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import Loss, input_lines, notify, output_loss
from epochfence.clients.sender import Acknowledged, LineSending
from epochfence.settings import load_settings

INTERRUPTED = 130
"""The exit code after Ctrl-C. Shells use 128 + SIGINT."""

_EXAMPLE = '{"type":"tool_call","call_id":"7","tool":"reserve","timeout_ms":1000}'


def register(app: typer.Typer) -> None:
    """Add the subcommand to the command line."""
    app.command("send", epilog=f"Example: echo '{_EXAMPLE}' | epochfence send")(send)


def send(
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    as_json: Annotated[
        bool,
        typer.Option("--json", help="Print line, topic, partition and offset of each event as one line of JSON."),
    ] = False,
) -> None:
    """Produce events from JSON Lines on standard input.

    Waits for every acknowledgement. A call's events are produced in order, but on Kafka the processor may swap two that
    arrive within milliseconds, so wait for a call's decision before sending its result.

    A `result` or a `compensation` needs the field `incarnation`: the offset of the `tool_call` that opened the call.
    The option --json prints this offset.

    At a line that is invalid, or that any processor would reject, it exits with 2. Only the preceding lines were sent.

    An event that is too old or too large for your settings is sent with a warning, because the processor's settings may
    differ.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    output_loss(Loss.IS_TOLD_AT_THE_END)  # the events are sent even if the output is lost
    by_hand = sys.stdin.isatty()
    sending = LineSending(settings, find_log(settings), lambda event: _print(event, as_json, by_hand), _warn)
    try:
        sending.run(input_lines(lambda: _busy(sending)))
    except KeyboardInterrupt:
        sending.finish()
        raise typer.Exit(INTERRUPTED) from None
    finally:
        if not as_json:
            _print_summary(sending, settings.topic_prefix)


def _busy(sending: LineSending) -> bool:
    """Return whether acknowledgements are pending. If not, flush the output, since the caller will block on input."""
    if sending.busy():
        return True
    sys.stdout.flush()
    return False


def _warn(number: int, why: str) -> None:
    notify(f"line {number} (counted from 0) will be rejected by a processor with these settings: {why}")


def _print(event: Acknowledged, as_json: bool, by_hand: bool) -> None:
    if as_json:
        values = {"line": event.number, "topic": event.topic, "partition": event.partition, "offset": event.offset}
        sys.stdout.write(json.dumps(values) + "\n")
    elif by_hand:
        print(f"line {event.number}: {event.topic}[{event.partition}]@{event.offset}", flush=True)


def _print_summary(sending: LineSending, prefix: str) -> None:
    topics = sorted(sending.acknowledged.items())
    parts = ", ".join(f"{count:,} {topic.removeprefix(prefix)}" for topic, count in topics)
    total = sending.acknowledged.total()
    events = "1 event" if total == 1 else f"{total:,} events"
    if parts:
        events += f": {parts}"
    print(f"acknowledged {events}")
