"""`epochfence fold`: reads events and prints decisions, without a broker.

The *fold* is the processor's pure state machine. Here it runs in memory over JSON Lines from standard input.
"""

import os
import sys
from collections.abc import Mapping
from typing import Annotated

import typer

from epochfence.cli._streams import print_json_line, read_stdin_lines
from epochfence.errors import EpochfenceError, UsageError
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import RULES_VERSION, Reason
from epochfence.simulation.jsonl_fold import LineFold
from epochfence.text.formatting import pluralize, printable
from epochfence.text.input import TextError
from epochfence.wire.jsonl import encode_decision_line

RetentionMs = Annotated[
    int | None,
    typer.Option(min=1, metavar="MS", help="Time until a closed call expires. Default: the setting `retention_ms`."),
]
MaxBodyBytes = Annotated[
    int | None,
    typer.Option(
        min=1, metavar="BYTES", help="Largest size of arguments or a payload. Default: the setting `max_body_bytes`."
    ),
]
RulesVersion = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=RULES_VERSION,
        metavar="N",
        help="Version of the protocol's rules. Default: the setting `rules_version`.",
    ),
]

_EXAMPLE = '{"type":"tool_call","call_id":"7","tool":"reserve","timeout_ms":1000}'


def register(app: typer.Typer) -> None:
    app.command("fold", epilog=f"Example: echo '{_EXAMPLE}' | epochfence fold")(fold)


def fold(
    retention_ms: RetentionMs = None, max_body_bytes: MaxBodyBytes = None, rules_version: RulesVersion = None
) -> None:
    """Read events from standard input, and print the decision on each. No broker is needed.

    Input is JSON Lines. An event's offset is its zero-based line number, and `timestamp_ms` is its broker timestamp.

    An invalid line is decided as REJECT UNDECODABLE, and the final exit code is 1. Standard error explains such lines,
    and events rejected for an invalid value.
    """
    options = {"retention_ms": retention_ms, "max_body_bytes": max_body_bytes, "rules_version": rules_version}
    line_fold = LineFold(resolve_parameters(options))
    line_count = 0
    undecodable_count = 0
    first_error = ""
    try:
        for line in read_stdin_lines(_flush_when_idle):
            if line is None:  # no input is available yet
                continue
            line_count += 1
            if not line:
                line_fold.skip()
                continue
            decision = line_fold.decide(line)
            print_json_line(encode_decision_line(decision, include_timestamp=False))
            is_event = decision.reason is not Reason.UNDECODABLE
            if line_fold.last_error is not None:
                problem = f"is rejected as {decision.reason}" if is_event else "is not a valid event"
                message = f"line {line_count} (offset {line_count - 1}) {problem}: {line_fold.last_error}"
                print(printable(message), file=sys.stderr)
            if not is_event:
                # An undecodable line always sets `last_error`, so `message` describes this line.
                undecodable_count += 1
                first_error = first_error or message
    except TextError as error:
        message = f"line {line_count + 1} is {error}: this line and the lines after it were not decided"
        raise UsageError(message) from None
    if undecodable_count:
        raise EpochfenceError(
            f"{undecodable_count} of {pluralize(line_count, 'line')} decided UNDECODABLE; {first_error}"
        )


def resolve_parameters(options: Mapping[str, int | None], *, use_settings: bool = True) -> Parameters:
    """Return the protocol parameters. Options that are not None override the settings, which override the defaults."""
    overrides = {name: value for name, value in options.items() if value is not None}
    has_env_settings = any(name.upper().startswith("EPOCHFENCE_") for name in os.environ)
    if not use_settings or not (has_env_settings or os.path.lexists("epochfence.toml")):
        return Parameters(**overrides)
    # Loading settings takes longer than the rest of this subcommand, so import them only when some exist.
    from epochfence.settings import load_settings

    settings = load_settings()
    return Parameters(settings.retention_ms, settings.max_body_bytes, settings.rules_version)._replace(**overrides)


def _flush_when_idle() -> bool:
    """Flush before waiting for input, so that an interactive user sees each decision. Returns False (not busy)."""
    sys.stdout.flush()
    return False
