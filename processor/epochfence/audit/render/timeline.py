"""Renders a call's timeline as an HTML page with an SVG sequence diagram.

This module computes the geometry, and timeline.html draws it. Each participant has a vertical lane, each
moment (an event and its decision) a row, and each epoch a background band. Rejected events are red arrows that end in
a cross.
"""

import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from epochfence.audit.render.mermaid import get_dispatch_receiver, list_participants
from epochfence.audit.render.messages import truncate
from epochfence.audit.render.pages import render_page
from epochfence.audit.render.timeline_sections import MomentRow, build_moment_rows, describe_timeline_range
from epochfence.audit.timeline import Moment, Speaker, Timeline
from epochfence.protocol.vocabulary import Action, Status, Verdict
from epochfence.wire.jsonl import to_json

_BODY_FIELDS = ("arguments", "payload", "evidence")


def page(timeline: Timeline, **console_context: Any) -> str:
    """Render the timeline as HTML, including the call's arguments and result. The console adds its header."""
    x_by_lane = _layout_lanes(timeline)
    rows = list(_layout_rows(timeline, x_by_lane))
    return render_page(
        "timeline",
        {"fields": lambda value: list(_flatten_fields("", value))},
        timeline=timeline,
        shown_range=describe_timeline_range(timeline),
        width=max(_MIN_WIDTH, _LEFT_MARGIN + _RIGHT_MARGIN + _LANE_WIDTH * len(x_by_lane)),
        height=rows[-1].top + rows[-1].height + _FOOTER_HEIGHT,
        head_height=_HEADER_HEIGHT,
        lanes=[_Lane(name, x, _format_sources(timeline, name)) for name, x in x_by_lane.items()],
        bands=list(_layout_bands(rows)),
        rows=rows,
        **console_context,
    )


def _flatten_fields(prefix: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield (dotted name, text) for every field, recursively. Bodies are shown only by their length."""
    for name, json_value in to_json(value).items():
        raw = getattr(value, name)
        if name in _BODY_FIELDS:
            yield prefix + name, "none" if raw is None else f"{len(raw)} bytes"
        elif name == "checkpoint":
            yield prefix + name, "none" if raw is None else f"at seq {raw.seq}"
        elif isinstance(raw, dict):  # labels, whose keys the client chose
            yield from ((f"{prefix}{name}.{label}", text) for label, text in raw.items())
        elif isinstance(json_value, dict):
            yield from _flatten_fields(f"{prefix}{name}.", raw)
        else:
            yield prefix + name, json_value if isinstance(json_value, str) else json.dumps(json_value)


# ---- diagram layout, in pixels ---------------------------------------------------------------------------------------


_LEFT_MARGIN = 150
_RIGHT_MARGIN = 20
_HEADER_HEIGHT = 54
_ROW_HEIGHT = 74
_DISPATCH_HEIGHT = 34
_FOOTER_HEIGHT = 16
_LANE_WIDTH = 205
_MIN_WIDTH = 760
_LABEL_PADDING = 10
_EVENT_ARROW_MARGIN = 26
_DISPATCH_ARROW_MARGIN = 14
_BOX_MARGIN = 10
_BOX_WIDTH = 216
_BOX_HEIGHT = 22
_BOX_STYLES = {Verdict.REJECT: "box-rejected", Verdict.COMMIT: "box-committed"}
_MAX_SOURCE_CHARS = 30
_MAX_TOOL_CHARS = 18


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
    style: str
    x: int
    y: int
    width: int
    height: int
    middle: int


class _RowLayout(NamedTuple):
    content: MomentRow
    top: int
    height: int
    arrow: _Arrow
    box: _DecisionBox
    dispatch_arrow: _Arrow | None


class _Band(NamedTuple):
    name: str
    style: str
    top: int
    bottom: int


def _layout_rows(timeline: Timeline, x_by_lane: dict[str, int]) -> Iterator[_RowLayout]:
    top = _HEADER_HEIGHT
    processor_x = x_by_lane["processor"]
    for moment_row in build_moment_rows(timeline):
        moment = moment_row.moment
        y = top + _EVENT_ARROW_MARGIN
        text = moment.said if moment.token == "none" else f"{moment.said} {moment.token}"
        style = "rejected" if moment_row.is_rejected else "said"
        arrow = _layout_arrow(style, x_by_lane[moment.speaker], processor_x, y, text, crossed=moment_row.is_rejected)
        box_style = _BOX_STYLES.get(moment.decision.verdict, "box")
        box_x = processor_x - _BOX_WIDTH // 2
        box = _DecisionBox(box_style, box_x, y + _BOX_MARGIN, _BOX_WIDTH, _BOX_HEIGHT, processor_x)
        dispatch = moment.decision.dispatch
        dispatch_arrow = None
        height = _ROW_HEIGHT
        if dispatch is not None:
            label = f"{dispatch.action} {truncate(dispatch.tool, _MAX_TOOL_CHARS)} (epoch {dispatch.epoch})"
            receiver_x = x_by_lane[get_dispatch_receiver(moment)]
            dispatch_y = top + _ROW_HEIGHT + _DISPATCH_ARROW_MARGIN
            dispatch_arrow = _layout_arrow("released", processor_x, receiver_x, dispatch_y, label, crossed=False)
            height += _DISPATCH_HEIGHT
        yield _RowLayout(moment_row, top, height, arrow, box, dispatch_arrow)
        top += height


def _layout_arrow(style: str, start: int, end: int, y: int, text: str, *, crossed: bool) -> _Arrow:
    """A `crossed` arrow ends in a cross short of the lane, so that rejections are recognizable without colour."""
    direction, anchor = (1, "start") if end > start else (-1, "end")
    if crossed:
        tip = end - direction * 8
        head = f"M{tip - 6} {y - 6} L{tip + 6} {y + 6} M{tip - 6} {y + 6} L{tip + 6} {y - 6}"
    else:
        tip = end - direction * 2
        head = f"M{tip - direction * 8} {y - 5} L{tip} {y} L{tip - direction * 8} {y + 5}"
    return _Arrow(style, start, tip, y, head, text, start + direction * _LABEL_PADDING, anchor)


def _format_sources(timeline: Timeline, lane: str) -> str:
    sources = {moment.source for moment in timeline.moments if moment.speaker == lane and moment.source}
    return truncate(", ".join(sorted(sources)), _MAX_SOURCE_CHARS)


def _layout_lanes(timeline: Timeline) -> dict[str, int]:
    participants = list_participants(timeline)
    requesters = [role for role in participants if role in (Speaker.PLANNER, Speaker.WATCHDOG, Speaker.OPERATOR)]
    names: list[str] = [*requesters, "processor", *(role for role in participants if role not in requesters)]
    return {name: _LEFT_MARGIN + _LANE_WIDTH // 2 + _LANE_WIDTH * index for index, name in enumerate(names)}


def _layout_bands(rows: Sequence[_RowLayout]) -> Iterator[_Band]:
    """A band for each series of decisions with the same live epoch. A new epoch begins at the decision's box."""
    current: _Band | None = None
    incarnations = {row.content.moment.decision.incarnation for row in rows} - {None}
    for row in rows:
        decision = row.content.moment.decision
        middle_y = row.top + _ROW_HEIGHT // 2
        if decision.status is None:  # the decision carries no state of the call
            name, style = "", "none"
        else:
            style = _choose_band_style(row.content.moment, current)
            suffix = f", incarnation {decision.incarnation}" if len(incarnations) > 1 else ""
            name = f"epoch {decision.live_epoch}{suffix}"
        if current is None:
            current = _Band(name, style, row.top, row.top)
        elif name and name != current.name:
            yield current._replace(bottom=middle_y)
            current = _Band(name, style, middle_y, middle_y)
        current = current._replace(bottom=row.top + row.height)
    if current is not None:
        yield current


def _choose_band_style(moment: Moment, previous: _Band | None) -> str:
    decision = moment.decision
    if decision.dispatch is not None:
        return "call" if decision.dispatch.action is Action.CALL else "compensation"
    if decision.status is Status.CANCELLED or previous is None:
        return "none"
    return previous.style
