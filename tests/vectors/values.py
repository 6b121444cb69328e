"""One value of every schema in every shape that matters to a codec: each enum symbol, nulls, empty bytes, extremes."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from epochfence.protocol.decisions import Chain, Checkpoint, Decision, Dispatch, InputPosition
from epochfence.protocol.events import Compensation, Input, Result, Timeout, ToolCall
from epochfence.protocol.records import CallRecord, RememberedOrphan
from epochfence.protocol.vocabulary import (
    Action,
    Cause,
    CommittedBy,
    EventType,
    Kind,
    Orphans,
    Outcome,
    Policy,
    Reason,
    Status,
    Verdict,
)
from epochfence.wire.codec import encode_body, get_frame
from epochfence.wire.jsonl import to_json
from epochfence.wire.schemas import ENUMS, load_schema

LEAST, LARGEST = -(2**63), 2**63 - 1
DIGEST = bytes(range(32))


class Value(NamedTuple):
    """A value, its schema's name, and what is particular about it."""

    schema: str
    what: str
    value: Any


LABELS = {"order": "№ 4711"}
"""One, for a map has no order: what is read and written again may be other bytes."""
CALL = ToolCall(
    "e", "7", "reserve", b"seat 12", "k", 1000, Policy.COMPENSATE, Orphans.REPORT, 8, "gateway", "p", 5, LABELS
)
TIMEOUT = Timeout("e", "7", 1, 0, Cause.DEADLINE, "p", 5)
RESULT = Result("e", "7", 1, 0, "x", Outcome.SUCCESS, b"held", "g", 5)
COMPENSATION = Compensation("e", "7", 2, 0, "x", Outcome.OK, b"released", "c", 5)
DISPATCH = Dispatch(Action.COMPENSATE, "reserve", b"a", 2, 0, None, "7@0:compensate", "k", b"held", 1000, 1)
CHECKPOINT = Checkpoint(
    3,
    (InputPosition("epochfence.tool-calls", "id", 1),),
    "id-d",
    12,
    5,
    86_400_000,
    262_144,
    Chain(DIGEST, DIGEST[::-1]),
    continues=DIGEST,
)
DECISION = Decision(
    seq=3,
    call_id="7",
    call_seq=2,
    verdict=Verdict.FENCE,
    reason=Reason.NONE,
    event=EventType.RESULT,
    epoch=1,
    outcome=Outcome.UNKNOWN,
    cause=Cause.DEADLINE,
    execution_id="x",
    input=Input("epochfence.results", 0, 4, 5, "e"),
    incarnation=0,
    live_epoch=2,
    status=Status.COMPENSATING,
    committed_epoch=1,
    committed_by=CommittedBy.RESULT,
    committed_outcome=Outcome.SUCCESS,
    commit_seq=2,
    unsettled=True,
    orphaned_effect=True,
    payload=b"held",
    dispatch=DISPATCH,
    rules_version=2,
    tool="reserve",
    decided_at_ms=6,
    checkpoint=CHECKPOINT,
)
RECORD = CallRecord(
    call_id="7",
    incarnation=0,
    seq=3,
    call_seq=2,
    opened_at_ms=5,
    live_epoch=2,
    live_since_ms=6,
    kind=Kind.COMPENSATION,
    status=Status.COMPENSATING,
    committed_epoch=1,
    committed_by=CommittedBy.RESULT,
    committed_outcome=Outcome.SUCCESS,
    commit_seq=2,
    content_digest=DIGEST,
    call_digest=DIGEST,
    tool="reserve",
    arguments=b"a",
    idempotency_key="k",
    policy=Policy.COMPENSATE,
    orphans=Orphans.REPORT,
    timeout_ms=1000,
    max_epochs=8,
    runner="gateway",
    suspected=True,
    evidence=b"held",
    unsettled=True,
    orphan_epoch=1,
    remembered_orphans=(RememberedOrphan(DIGEST, Outcome.SUCCESS),),
    key_number=1,
    key_first_epoch=2,
    first_ok_execution=DIGEST,
    settled_epoch=2,
    calls_sent=1,
    compensations_sent=1,
    closed_at_ms=7,
)
FULL: dict[str, Any] = {
    "tool_call": CALL,
    "timeout": TIMEOUT,
    "result": RESULT,
    "compensation": COMPENSATION,
    "decision": DECISION,
    "checkpoint": CHECKPOINT,
    "call_record": RECORD,
}
"""Of every schema a value in which nothing is null."""


def all_values() -> Iterator[Value]:
    """Every value, schema by schema."""
    for schema, full in FULL.items():
        yield Value(schema, "nothing is null", full)
        for field in load_schema(schema)["fields"]:
            yield from _of_field(schema, full, field)
    yield Value("decision", "dispatch: nothing is null", replace(DECISION, dispatch=replace(DISPATCH, runner="agent")))
    nothing = replace(DISPATCH, arguments=None, runner=None, call_idempotency_key=None, evidence=None)
    yield Value("decision", "dispatch: all is null that may be", replace(DECISION, dispatch=nothing))
    empty = replace(DISPATCH, arguments=b"", evidence=b"", runner="", call_idempotency_key="")
    yield Value("decision", "dispatch: empty, and not null", replace(DECISION, dispatch=empty))
    for action in Action:
        dispatch = replace(DISPATCH, action=action)
        yield Value("decision", f"dispatch.action = {action}", replace(DECISION, dispatch=dispatch))
    for outcome in _symbols("call_record", "OrphanOutcome"):
        orphans = (RememberedOrphan(DIGEST, ENUMS["OrphanOutcome"](outcome)),) * 2  # type: ignore[arg-type]
        yield Value("call_record", f"remembered_orphans: {outcome}", replace(RECORD, remembered_orphans=orphans))
    yield Value("call_record", "remembered_orphans: none", replace(RECORD, remembered_orphans=()))
    yield Value(
        "call_record", "remembered_orphans: 32", replace(RECORD, remembered_orphans=RECORD.remembered_orphans * 32)
    )
    yield Value("checkpoint", "inputs: none", replace(CHECKPOINT, inputs=()))


def _of_field(schema: str, full: Any, field: dict[str, Any]) -> Iterator[Value]:
    """The values that a field may have, everything else as it was."""
    name, kind = field["name"], field["type"]
    variants: list[Any] = []
    if isinstance(kind, list):
        variants.append(None)
        kind = kind[1]
    if isinstance(kind, dict) and kind["type"] in ("record", "array", "map", "fixed"):
        kind = kind["type"]
    if kind == "boolean":
        variants += [False, True]
    elif kind == "long":
        variants += [0, -1, 64, LEAST, LARGEST]
    elif kind == "string":
        variants += ["", "réservation-№7-🎟", "x" * 130]
    elif kind == "bytes":
        variants += [b"", b"\xff\x00\xfe", b"x" * 130]
    elif kind == "map":
        variants += [{}, {"": ""}, {"x" * 64: "x" * 256}]
    elif kind not in ("record", "array", "fixed", "int"):
        enum = kind["name"] if isinstance(kind, dict) else kind
        variants += [ENUMS[enum](symbol) for symbol in _symbols(schema, enum)] if enum in ENUMS else []
    for variant in variants:
        shown = f"{len(variant)} × x" if variant in ("x" * 130, b"x" * 130) else repr(to_json(variant))
        if kind == "map":
            shown = "{}" if not variant else f"{len(next(iter(variant)))} × x in it"
        yield Value(schema, f"{name} = {shown}", replace(full, **{name: variant}))


def _symbols(schema: str, enum: str) -> list[str]:
    """The symbols of a named enum, which a schema defines once, somewhere in it."""
    (found,) = [named["symbols"] for named in _defined(load_schema(schema)) if named["name"] == enum]
    return list(found)


def _defined(node: Any) -> Iterator[dict[str, Any]]:
    if isinstance(node, list):
        for item in node:
            yield from _defined(item)
    elif isinstance(node, dict):
        if node.get("type") == "enum":
            yield node
        for part in (node.get("fields"), node.get("type"), node.get("items")):
            yield from _defined(part)


def encoded(value: Value) -> bytes:
    """The topic's value in today's form, header and all."""
    return get_frame(value.schema) + encode_body(value.schema, value.value)
