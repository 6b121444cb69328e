"""`epochfence audit timeline`: prints the events of a call."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer
from rich.cells import cell_len
from rich.text import Text

from epochfence.audit.render.mermaid import mermaid_diagram
from epochfence.audit.render.timeline import page
from epochfence.audit.render.words import released, sentence
from epochfence.audit.timeline import Moment, Timeline, read_timeline, reads_all
from epochfence.audit.times import ALL_TIME
from epochfence.cli import _archive
from epochfence.cli._archive import FromDir, Since, Until, log_options, time_range
from epochfence.cli._lines import STATE_STYLES, STATUS_STYLES, UNSETTLED_STYLE, Lines, cropped, moment, room
from epochfence.cli._options import BootstrapServers, NoBodies, Prefix
from epochfence.cli._stories import fact_lines, step_lines
from epochfence.cli._streams import notify
from epochfence.cli.decisions import VERDICT_STYLES
from epochfence.errors import EpochfenceError, UsageError
from epochfence.protocol.vocabulary import Reason, Status
from epochfence.text.printable import printable
from epochfence.wire.routing import key_of


def register(audit: typer.Typer) -> None:
    """Add the verb to `audit`."""
    audit.command(epilog="Example: epochfence audit timeline 7 --html call-7.html")(timeline)


def timeline(
    call_id: Annotated[str, typer.Argument(metavar="CALL_ID", help="The call.")],
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON object, with arguments and payloads.")
    ] = False,
    as_mermaid: Annotated[bool, typer.Option("--mermaid", help="Print a Mermaid sequence diagram.")] = False,
    html_file: Annotated[
        Path | None,
        typer.Option("--html", metavar="FILE", help="Write one HTML page. It loads nothing from a network."),
    ] = None,
    since: Since = None,
    until: Until = None,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    no_bodies: NoBodies = False,
) -> None:
    """Say what became of one call, then print its events in order: the sender, the epoch, the decision and its reason.

    The first lines have the story in a few sentences, the arguments, the answer, and the commands for a call that needs
    a person. --mermaid has only the events. The name of a sender is the one that it gave itself.

    If there is no decision about the call, or one is missing, the exit code is 1.
    """
    if sum((as_json, as_mermaid, html_file is not None)) > 1:
        raise UsageError("choose one of --json, --mermaid and --html")
    if as_json and no_bodies:
        raise UsageError("--json always has arguments and payloads: leave out --no-bodies")
    key_of(call_id)  # raises UsageError if the id is not UTF-8
    within = time_range(since, until)
    archive = _archive.open_archive(bootstrap_servers, prefix, from_dir)
    found = read_timeline(archive, call_id, within)
    if found is None:
        where = " in this range" if within != ALL_TIME else " in the part of the log that is here"
        where = "" if reads_all(archive, call_id, within) else where
        raise EpochfenceError(
            f"there is no decision about call {call_id!r}{where}. `epochfence audit find` searches by a part of the id"
        )
    found = found.shown(log_options(bootstrap_servers, prefix), bodies=not no_bodies)
    lines = Lines()
    if html_file is not None:
        _write(html_file, page(found))
        notify(f"wrote {html_file}")
    elif as_json:
        lines.json(json.dumps(found.to_json(), ensure_ascii=False).encode() + b"\n")
    elif as_mermaid:
        lines.text(mermaid_diagram(found).rstrip("\n"))
    else:
        for line in timeline_lines(found):
            lines.text(line)
    lines.flush()
    if found.broken is not None:
        raise EpochfenceError(
            f"the log lacks decisions about call {call_id!r}: {found.broken}. `epochfence audit verify` shows more"
        )


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text, "utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}") from None


# ---- output -----------------------------------------------------------------------------------------------------


_LABEL = 12
_FOREIGN = 48
_TO_COPY = 1_000
"""People copy keys and the names of tools. No key that epochfence makes is this long."""


def timeline_lines(timeline: Timeline) -> Iterator[Text]:
    """A head, then some lines for each moment. Texts of senders are printable and cropped."""
    story = timeline.story
    if story is not None:
        yield Text(story.sentence, "bold")
        yield Text(f"  {'outcome':<13}").append(story.headline, STATE_STYLES[story.state])
        yield from (*fact_lines(story, whole=True), *step_lines(story), Text(""))
    last = timeline.standing
    stands = "no record" if last is None else f"{last.status} in epoch {last.live_epoch}"
    unsettled = ", unsettled" if last is not None and last.unsettled else ""
    call = f"call {printable(timeline.call_id)}"  # never cropped, because people copy it
    known = f"partition {timeline.partition}: {len(timeline.moments)} decisions, {stands}{unsettled}"
    fits = cell_len(call) + 2 + cell_len(known) <= room()
    yield from map(Text, [f"{call}, {known}"] if fits else [call, known])
    if timeline.within != ALL_TIME:
        since, until = (None if at is None else moment(at) for at in timeline.within)
        yield Text(f"in part: only what was decided from {since or 'the beginning'} to {until or 'the end'}")
    if timeline.lacks is not None:
        yield Text(f"in part: {timeline.lacks}")
    begun_ms = timeline.moments[0].decision.input.timestamp_ms
    for one in timeline.moments:
        yield from _moment(one, begun_ms)


def _moment(one: Moment, begun_ms: int) -> Iterator[Text]:
    decision = one.decision
    at = decision.input
    yield Text("")
    passed_ms = at.timestamp_ms - begun_ms
    yield Text(f"seq {decision.seq}  {moment(at.timestamp_ms)}  {passed_ms:+,} ms", "bold")
    source = f", calls itself {cropped(one.source, _FOREIGN)}" if one.source else ""
    lost = "" if one.lost is None else f"; its record is not shown: {one.lost}"
    yield from _field("said", f"{one.said} by the {one.speaker}{source}, token {one.token}{lost}")
    if one.remark:
        yield from _field("remark", one.remark)
    reason = "" if decision.reason is Reason.NONE else f" {decision.reason}"
    style = VERDICT_STYLES.get(decision.verdict, "")
    yield from _field("decided", f"{decision.verdict}{reason}. {sentence(decision)}", style)
    if decision.dispatch is not None:
        sent = decision.dispatch
        shown = replace(
            sent,
            tool=cropped(sent.tool, _TO_COPY),
            idempotency_key=cropped(sent.idempotency_key, _TO_COPY),
            runner=None if sent.runner is None else cropped(sent.runner, _FOREIGN),
        )
        yield from _field("released", released(shown))
    if decision.status is not None:
        alarm = ", unsettled" if decision.unsettled else ""
        style = UNSETTLED_STYLE if decision.unsettled else STATUS_STYLES.get(Status(decision.status), "")
        yield from _field("then", f"{decision.status}, epoch {decision.live_epoch} live{alarm}", style)


def _field(name: str, text: str, style: str = "") -> Iterator[Text]:
    """A field: its name, and its text in the column behind it."""
    for number, line in enumerate(_wrapped(printable(text), room() - _LABEL)):
        label = f"  {name}" if number == 0 else ""
        yield Text(label.ljust(_LABEL)).append(line, style)


def _wrapped(text: str, width: int) -> Iterator[str]:
    line = ""
    for word in text.split(" "):
        if line and cell_len(line) + 1 + cell_len(word) > width:
            yield line
            line = word
        else:
            line = f"{line} {word}" if line else word
    yield line
