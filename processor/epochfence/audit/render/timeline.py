"""Renders a call's timeline as an HTML page with an SVG sequence diagram.

This module computes the geometry, and timeline.html draws it. Each participant (`Speaker`) has a vertical lane, each
`Moment` (an event and its decision) a row, and each epoch a background band. Rejected events are red arrows that end in
a cross.
"""

import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from epochfence.audit.render.decision_sentences import shortened
from epochfence.audit.render.mermaid import lanes, receiver
from epochfence.audit.render.pages import make_page
from epochfence.audit.render.timeline_sections import MomentRow, moment_rows, shown_range
from epochfence.audit.timeline import Moment, Speaker, Timeline
from epochfence.protocol.vocabulary import Action, Status, Verdict
from epochfence.wire.jsonl import to_json


def page(timeline: Timeline, *, served: bool = False) -> str:
    """Render the timeline as HTML, including the call's arguments and result. `served` adds console navigation."""
    places = _places(timeline)
    rows = list(_rows(timeline, places))
    return make_page(
        "timeline",
        {"fields": lambda value: list(_flat("", value))},
        served=served,
        timeline=timeline,
        shown_range=shown_range(timeline),
        width=max(_MIN_WIDTH, _LEFT + _RIGHT + _LANE * len(places)),
        height=rows[-1].top + rows[-1].height + _FOOT,
        head_height=_HEAD,
        lanes=[_Lane(name, x, _sources(timeline, name)) for name, x in places.items()],
        bands=list(_bands(rows)),
        rows=rows,
    )


_BODIES = ("arguments", "payload", "evidence")


def _flat(prefix: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield (dotted name, text) for every field, recursively. Bodies are shown only by their length."""
    values = to_json(value)
    for name, shown in values.items():
        raw = getattr(value, name)
        if name in _BODIES:
            yield prefix + name, "none" if raw is None else f"{len(raw)} bytes"
        elif name == "checkpoint":
            yield prefix + name, "none" if raw is None else f"at seq {raw.seq}"
        # Labels: a plain dict with client-chosen keys, not a nested record.
        elif isinstance(raw, dict):
            yield from ((f"{prefix}{name}.{label}", text) for label, text in raw.items())
        elif isinstance(shown, dict):
            yield from _flat(f"{prefix}{name}.", raw)
        else:
            yield prefix + name, shown if isinstance(shown, str) else json.dumps(shown)


# ---- diagram layout, in pixels ---------------------------------------------------------------------------------------


_LEFT = 150
_RIGHT = 20
_HEAD = 54
_ROW = 74
_SENT = 34
_FOOT = 16
_LANE = 205
_MIN_WIDTH = 760
_GAP = 10
_BOX_HALF = 108
_BOX_HEIGHT = 22
_BOX_STYLES = {Verdict.REJECT: "box-rejected", Verdict.COMMIT: "box-committed"}
_SOURCE_CHARACTERS = 30
_TOOL_CHARACTERS = 18


class _Lane(NamedTuple):
    name: str
    x: int
    sources: str
    """The self-reported names of the clients in this role."""


class _Arrow(NamedTuple):
    """An arrow between lanes. Its text is near the sender, where no other lane has arrows."""

    style: str
    start: int
    tip: int
    y: int
    head: str
    """The SVG path of the arrowhead."""
    text: str
    text_x: int
    anchor: str


class _DecisionBox(NamedTuple):
    """The box of a decision in the processor's lane."""

    style: str
    x: int
    y: int
    width: int
    height: int
    middle: int


class _DrawnRow(NamedTuple):
    """One row: its texts (`words`), event arrow, decision box and dispatch arrow (`released`)."""

    words: MomentRow
    top: int
    height: int
    arrow: _Arrow
    box: _DecisionBox
    released: _Arrow | None


class _Band(NamedTuple):
    name: str
    style: str
    top: int
    bottom: int


def _rows(timeline: Timeline, places: dict[str, int]) -> Iterator[_DrawnRow]:
    top = _HEAD
    middle = places["processor"]
    for words in moment_rows(timeline):
        moment = words.moment
        y = top + 26
        text = moment.said if moment.token == "none" else f"{moment.said} {moment.token}"
        style = "rejected" if words.is_rejected else "said"
        arrow = _arrow(style, places[moment.speaker], middle, y, text, crossed=words.is_rejected)
        box_style = _BOX_STYLES.get(moment.decision.verdict, "box")
        box = _DecisionBox(box_style, middle - _BOX_HALF, y + 10, 2 * _BOX_HALF, _BOX_HEIGHT, middle)
        dispatch = moment.decision.dispatch
        released = None
        height = _ROW
        if dispatch is not None:
            what = f"{dispatch.action} {shortened(dispatch.tool, _TOOL_CHARACTERS)} (epoch {dispatch.epoch})"
            released = _arrow("released", middle, places[receiver(moment)], top + _ROW + 14, what, crossed=False)
            height += _SENT
        yield _DrawnRow(words, top, height, arrow, box, released)
        top += height


def _arrow(style: str, start: int, end: int, y: int, text: str, *, crossed: bool) -> _Arrow:
    """A `crossed` arrow ends in a cross short of the lane, so that rejections are recognizable without colour."""
    ahead, anchor = (1, "start") if end > start else (-1, "end")
    if crossed:
        tip = end - ahead * 8
        head = f"M{tip - 6} {y - 6} L{tip + 6} {y + 6} M{tip - 6} {y + 6} L{tip + 6} {y - 6}"
    else:
        tip = end - ahead * 2
        head = f"M{tip - ahead * 8} {y - 5} L{tip} {y} L{tip - ahead * 8} {y + 5}"
    return _Arrow(style, start, tip, y, head, text, start + ahead * _GAP, anchor)


def _sources(timeline: Timeline, lane: str) -> str:
    sources = {moment.source for moment in timeline.moments if moment.speaker == lane and moment.source}
    return shortened(", ".join(sorted(sources)), _SOURCE_CHARACTERS)


def _places(timeline: Timeline) -> dict[str, int]:
    """Return each lane's x coordinate: requesters left of the processor, gateways and compensators right of it."""
    there = lanes(timeline)
    asking = [s for s in there if s in (Speaker.PLANNER, Speaker.WATCHDOG, Speaker.OPERATOR)]
    names: list[str] = [*asking, "processor", *(s for s in there if s not in asking)]
    return {name: _LEFT + _LANE // 2 + _LANE * n for n, name in enumerate(names)}


def _bands(rows: Sequence[_DrawnRow]) -> Iterator[_Band]:
    """A band for each series of decisions with the same live epoch. A new epoch begins at the decision's box."""
    current: _Band | None = None
    lives = {row.words.moment.decision.incarnation for row in rows} - {None}
    for row in rows:
        decision = row.words.moment.decision
        middle = row.top + _ROW // 2
        if decision.status is None:
            name = ""
            style = "none"
        else:
            style = _kind(row.words.moment, current)
            life = ""
            if len(lives) > 1:
                life = f", incarnation {decision.incarnation}"
            name = f"epoch {decision.live_epoch}{life}"
        if current is None:
            current = _Band(name, style, row.top, row.top)
        elif name and name != current.name:
            yield current._replace(bottom=middle)
            current = _Band(name, style, middle, middle)
        current = current._replace(bottom=row.top + row.height)
    if current is not None:
        yield current


def _kind(moment: Moment, before: _Band | None) -> str:
    """Return the CSS class for an epoch, depending on whether it runs the tool or a compensation."""
    decision = moment.decision
    if decision.dispatch is not None:
        if decision.dispatch.action is Action.CALL:
            return "call"
        return "compensation"
    if decision.status is Status.CANCELLED:
        return "none"
    if before is None:
        return "none"
    return before.style
