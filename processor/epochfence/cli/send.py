"""`epochfence send`: writes events from standard input to their topics."""

import json
import sys
from functools import partial
from typing import Annotated

import typer

from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import WriteErrorPolicy, notify, read_stdin_lines, set_write_error_policy
from epochfence.clients.connections.interface import Acknowledged
from epochfence.clients.sender import JsonLinesSender
from epochfence.log.discovery import find_log
from epochfence.settings import load_settings
from epochfence.text.formatting import pluralize

EXIT_INTERRUPTED = 130  # 128 + SIGINT, as shells report Ctrl-C

_EXAMPLE = '{"type":"tool_call","call_id":"7","tool":"reserve","timeout_ms":1000}'


def register(app: typer.Typer) -> None:
    app.command("send", epilog=f"Example: echo '{_EXAMPLE}' | epochfence send")(send)


def send(
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print line, topic, partition and offset of each event as one line of JSON.")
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
    set_write_error_policy(WriteErrorPolicy.REPORT_AT_EXIT)  # the events are sent even if the output is lost
    on_ack = partial(_print_ack, as_json=as_json, is_interactive=sys.stdin.isatty())
    sender = JsonLinesSender(settings, find_log(settings), on_ack, _warn_of_rejection)
    try:
        sender.run(read_stdin_lines(lambda: _has_pending_acks(sender)))
    except KeyboardInterrupt:
        sender.finish()
        raise typer.Exit(EXIT_INTERRUPTED) from None
    finally:
        if not as_json:
            _print_summary(sender, settings.topic_prefix)


def _has_pending_acks(sender: JsonLinesSender) -> bool:
    """Return whether acknowledgements are pending. If not, flush the output, since the caller will block on input."""
    if sender.is_busy():
        return True
    sys.stdout.flush()
    return False


def _warn_of_rejection(line_number: int, reason: str) -> None:
    notify(f"line {line_number} (counted from 0) will be rejected by a processor with these settings: {reason}")


def _print_ack(ack: Acknowledged, as_json: bool, is_interactive: bool) -> None:
    if as_json:
        values = {"line": ack.request_id, "topic": ack.topic, "partition": ack.partition, "offset": ack.offset}
        sys.stdout.write(json.dumps(values) + "\n")
    elif is_interactive:
        print(f"line {ack.request_id}: {ack.topic}[{ack.partition}]@{ack.offset}", flush=True)


def _print_summary(sender: JsonLinesSender, prefix: str) -> None:
    topic_counts = sorted(sender.acknowledged.items())
    breakdown = ", ".join(f"{count:,} {topic.removeprefix(prefix)}" for topic, count in topic_counts)
    summary = pluralize(sender.acknowledged.total(), "event")
    if breakdown:
        summary += f": {breakdown}"
    print(f"acknowledged {summary}")
