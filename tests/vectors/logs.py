"""The histories that are written down: every built-in trace, and what no trace can say, down to single bytes."""

from collections.abc import Iterator
from dataclasses import replace

from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import MAX_CALL_ID_BYTES, Event, Timeout, ToolCall
from epochfence.protocol.ledgers import build_ledger_request
from epochfence.protocol.vocabulary import RULES_VERSION, Cause, Orphans, Outcome, Policy
from epochfence.simulation.traces import ALL_TRACES, DEFAULT_TRACES, NamedTrace, get_trace
from epochfence.wire.codec import encode_event, get_frame
from epochfence.wire.jsonl import LineError, parse_event_line
from epochfence.wire.routing import partition_for_key
from tests.support.logs import builders
from tests.support.logs.builders import CALL_ID
from tests.vectors.recorder import START_MS, Recorder, Said, said

DAY_MS = 86_400_000
LONGEST_ID = "🎟" * (MAX_CALL_ID_BYTES // 4)
SMALL = Parameters(max_body_bytes=16)
NOT_UTF8 = b"\xff\x00\xfe"


def _dated(event: Event) -> Event:
    return replace(event, occurred_at_ms=START_MS + event.occurred_at_ms)


def _call(**more: object) -> ToolCall:
    return replace(builders.call(), **{"occurred_at_ms": START_MS, **more})  # type: ignore[arg-type]


def _timeout(epoch: int | None, cause: Cause = Cause.DEADLINE, incarnation: int | None = None) -> Event:
    return _dated(builders.timeout(epoch, cause, incarnation))


def _result(epoch: int | None, outcome: Outcome = Outcome.SUCCESS, **more: object) -> Event:
    return _dated(builders.result(epoch, outcome, **more))


def _compensation(epoch: int | None, outcome: Outcome = Outcome.OK, **more: object) -> Event:
    return _dated(builders.compensation(epoch, outcome, **more))


def of_trace(trace: NamedTrace, rules_version: int = RULES_VERSION) -> Recorder | None:
    """A trace as records of topics; None where one of its lines is no event, for then it has no bytes."""
    name = trace.name if rules_version == RULES_VERSION else f"{trace.name}.rules_{rules_version}"
    recorder = Recorder(name, trace.sentence, Parameters(rules_version=rules_version))
    for number, line in enumerate(trace.lines):
        try:
            read = parse_event_line(line, number)
        except LineError:
            return None
        timestamp_ms = START_MS + read.timestamp_ms if b"timestamp_ms" in line else None
        recorder.each(said(_dated(read.event), timestamp_ms=timestamp_ms))
    return recorder


def all_logs() -> Iterator[Recorder]:
    """Every history, the traces first."""
    for trace in ALL_TRACES:
        if (recorder := of_trace(trace)) is not None:
            yield recorder
    for trace in (*DEFAULT_TRACES, get_trace("reported_effect_is_compensated_again_by_an_operator")):
        if (recorder := of_trace(trace, rules_version=1)) is not None:
            yield recorder
    yield from (_reported_effects(), _rules_change(), _kept(), _kept(rules_version=3))
    yield from (_not_admitted(), _undecodable(), _misrouted(), _ill_formed(), _unknown(), _cancelled())
    yield from (_identifiers(), _bodies(), _settling(), _limits(), _one_transaction(), _same_millisecond(), _repaired())
    yield from (_ledger_rows(), _ledger_forgotten(), _ledger_under_rules_2())


def _request(action: str, body: bytes | None = None, expect: int | None = None, **more: object) -> ToolCall:
    return replace(build_ledger_request("", "trip-7", action, body, expect, 0, "planner", START_MS), **more)  # type: ignore[arg-type]


def _ledger_rows() -> Recorder:
    return Recorder("ledger_rows", "Every answer of a ledger, and a call with the same call_id.", SMALL).each(
        _request("head"),
        _request("append", b"first", 1),
        _request("append", b"first", 0, event_id="a"),
        _request("append", b"first", 0, event_id="a"),
        _call(call_id="~ledger/trip-7"),
        _request("append", NOT_UTF8 + b"\n"),
        _request("append", b"", 2),
        _request("append", bytes(17)),
        _request("append"),
        _request("append", b"old", occurred_at_ms=START_MS - 2 * DAY_MS),
        _request("close"),
        _request("append", b"late"),
        _request("head"),
    )


def _ledger_forgotten() -> Recorder:
    recorder = Recorder("ledger_forgotten", "A ledger is kept for two days longer, forgotten, and created again.")
    for day, event in (
        (0, _request("append", b"first")),
        (1, _request("head", timeout_ms=2 * DAY_MS)),
        (2, _request("append", b"second")),
        (4, _request("head")),
        (5, _request("head")),
        (5, _request("append", b"anew", 0)),
    ):
        at_ms = START_MS + day * DAY_MS
        recorder.each(said(replace(event, occurred_at_ms=at_ms), timestamp_ms=at_ms))
    return recorder


def _ledger_under_rules_2() -> Recorder:
    sentence = "Rules 2 reject a request to a ledger. Then the partition is brought up to rules 3."
    recorder = Recorder("ledger_under_rules_2", sentence, Parameters(rules_version=2))
    return recorder.each(_request("append", b"first")).under(3).each(_request("append", b"first"))


def _not_admitted() -> Recorder:
    call = _call()
    return Recorder("not_admitted", "A ToolCall out of range opens nothing, and says why.", SMALL).each(
        replace(call, timeout_ms=0),
        replace(call, timeout_ms=30 * DAY_MS + 1),
        replace(call, max_epochs=1),
        replace(call, max_epochs=101),
        replace(call, tool=""),
        replace(call, runner=""),
        replace(call, policy=Policy.REPLAY),
        replace(call, arguments=bytes(17)),
        replace(call, occurred_at_ms=START_MS - 2 * DAY_MS),
        replace(call, arguments=bytes(16), timeout_ms=30 * DAY_MS, max_epochs=100),
    )


def _undecodable() -> Recorder:
    good = encode_event(_call())
    bodies: list[bytes | None] = [
        None,
        b"",
        good[:-1],
        good + b"\0",
        b"\xc3\x02" + good[2:],
        b"\xc3\x01" + bytes(8) + good[10:],
        good[10:],
        encode_event(_call(policy=Policy.UNRECOGNIZED)),
        encode_event(_call(orphans=Orphans.UNRECOGNIZED)),
        encode_event(_timeout(1)),
        get_frame("tool_call") + b"\x04\xff\xff" + good[12:],
        get_frame("tool_call") + b"\xff" * 10,
    ]
    recorder = Recorder("undecodable", "Bytes that are no ToolCall are decided too; the key names the call.")
    recorder.each(*(Said("tool-calls", b"7", value) for value in bodies))
    return recorder.each(Said("results", NOT_UTF8, b"poison"), Said("results", None, None))


def _misrouted() -> Recorder:
    count = 4
    inside = next(number for number in map(str, range(100)) if _lies_in_2(number, count))
    outside = next(number for number in map(str, range(100)) if not _lies_in_2(number, count))
    sentence = "A key that is not the call_id, none at all, or of another partition."
    recorder = Recorder("misrouted", sentence, partition=2, partition_count=count)
    call = _call(call_id=inside)
    return recorder.each(
        call,
        said(call, key=b"other"),
        said(call, key=None),
        said(_call(call_id=outside)),
        said(replace(call, call_id="other"), key=inside.encode()),
    )


def _lies_in_2(call_id: str, count: int) -> bool:
    return partition_for_key(call_id.encode(), count) == 2


def _ill_formed() -> Recorder:
    recorder = Recorder(
        "ill_formed", "Answers without an epoch, execution or payload; before the call, and after.", SMALL
    )
    wrong = (
        _timeout(None),
        _timeout(0, incarnation=0),
        _result(None),
        _result(-1, Outcome.UNKNOWN),
        _result(1, execution_id=""),
        _result(1, payload=None),
        _result(1, Outcome.FAILURE, payload=bytes(17)),
        _compensation(2, execution_id=""),
        _compensation(2, payload=bytes(17)),
    )
    return recorder.each(*wrong).each(_call()).each(*wrong).each(_timeout(1), _compensation(2)).each(*wrong)


def _unknown() -> Recorder:
    return Recorder("unknown_call", "Answers to no call, and to another life of it.").each(
        _timeout(2),
        _timeout(1, incarnation=0),
        _result(1),
        _result(1, Outcome.FAILURE),
        _compensation(2),
        _call(),
        _result(1, incarnation=5),
        _result(1, Outcome.UNKNOWN, incarnation=-1),
        _compensation(2, incarnation=5),
        _timeout(1, incarnation=5),
        _timeout(1, incarnation=0),
    )


def _cancelled() -> Recorder:
    return Recorder("cancelled", "A call that was cancelled before it came hears nobody.").each(
        _timeout(1),
        _timeout(1),
        _timeout(2),
        _timeout(3),
        _timeout(2, incarnation=0),
        _result(1),
        _compensation(2),
        _call(),
    )


def _identifiers() -> Recorder:
    recorder = Recorder("identifiers", "The longest ids, ids that are not ASCII, and those that no call may have.")
    for call_id in ("réservation-№7", LONGEST_ID):
        more = {"call_id": call_id, "event_id": "ß", "source": "планировщик"}
        recorder.each(
            _call(**more, tool="réserver", runner="агент", idempotency_key="钥匙" * 20),
            replace(_timeout(1), **more),
            _compensation(2, **more, incarnation=-1, execution_id="é" * 100),
        )
    return recorder.each(*(said(_call(call_id=id_)) for id_ in ("", "x" * (MAX_CALL_ID_BYTES + 1), "\0checkpoint")))


def _bodies() -> Recorder:
    recorder = Recorder("bodies", "Null and empty bytes differ everywhere, and no body need be text.")
    for number, (arguments, payload) in enumerate(((None, b""), (b"", NOT_UTF8), (NOT_UTF8, b"text"))):
        call_id = f"body-{number}"
        call = _call(call_id=call_id, arguments=arguments, orphans=Orphans.COMPENSATE)
        recorder.each(
            call,
            replace(call, arguments=None if arguments == b"" else b""),
            _result(1, Outcome.UNKNOWN, call_id=call_id, incarnation=-1, payload=payload),
            _compensation(2, call_id=call_id, incarnation=-1, payload=arguments),
            _result(1, call_id=call_id, incarnation=-1, payload=payload),
        )
    return recorder.each(
        _call(arguments=None),
        _result(1, Outcome.FAILURE, incarnation=-1, payload=None),
        _result(1, Outcome.FAILURE, incarnation=-1, payload=b""),
        _result(1, Outcome.FAILURE, incarnation=-1, payload=None),
    )


def _settling() -> Recorder:
    late = (_result(1, execution_id=name) for name in ("x", "y"))
    return Recorder(
        "settling", "Clean-ups after the commit: renewed by a later effect, escalated, asked for again."
    ).each(
        _call(orphans=Orphans.COMPENSATE, max_epochs=4),
        _timeout(1),
        _compensation(2, execution_id="a"),
        *late,
        _compensation(3, execution_id="b"),
        _compensation(4, Outcome.FAILED),
        _timeout(4),
        _timeout(4, Cause.OPERATOR, 0),
        _compensation(5, execution_id="c"),
        _timeout(5, Cause.WATCHDOG),
        _compensation(5, execution_id="d"),
    )


def _reported_effects() -> Recorder:
    asked = [_timeout(epoch, Cause.OPERATOR) for epoch in range(1, 6)]
    recorder = Recorder("reported_effects", "Successes after an OK that was declared final, and after a failure.")
    recorder.each(
        _call(labels={"order": "4711"}),
        _timeout(1),
        _compensation(2, execution_id="a"),
        asked[1],
        _result(1, execution_id="x"),
        _result(1, execution_id="x"),
        _timeout(2),
        asked[1],
        _result(1, Outcome.UNKNOWN, execution_id="y", payload=b"newer"),
        _compensation(3, execution_id="b"),
        asked[2],
        _compensation(4, Outcome.FAILED),
        _compensation(5, execution_id="c"),
        asked[4],
    )
    failed = {"call_id": "failed", "incarnation": -1}
    return recorder.each(
        _call(call_id="failed"),
        _result(1, Outcome.FAILURE, **failed),
        _result(1, **failed, execution_id="late"),
        replace(asked[0], call_id="failed"),
        _compensation(2, **failed),
    )


def _rules_change() -> Recorder:
    """What rules 1 dropped is not there to be dispatched."""
    calls = {"with arguments": b"seat 12", "without": None}
    recorder = Recorder("rules_change", "A partition is brought up to rules 2.", Parameters(rules_version=1))
    for call_id, arguments in calls.items():
        opened = _call(call_id=call_id, arguments=arguments)
        recorder.each(opened, replace(_timeout(1), call_id=call_id), _compensation(2, call_id=call_id, incarnation=-1))
    recorder.under(2)
    for call_id in calls:
        asked = replace(_timeout(2, Cause.OPERATOR), call_id=call_id)
        recorder.each(_result(1, call_id=call_id, incarnation=-1, execution_id="late"), asked)
    return recorder


def _kept(rules_version: int = RULES_VERSION) -> Recorder:
    name = "kept" if rules_version == RULES_VERSION else f"kept.rules_{rules_version}"
    sentence = "An operator keeps a late success, which takes an epoch of its own. Then the planner repeats the call."
    opened = _call(orphans=Orphans.COMPENSATE, max_epochs=2)
    return Recorder(name, sentence, Parameters(rules_version=rules_version)).each(
        opened,
        _timeout(1),
        _compensation(2),
        _result(1),
        replace(_timeout(2, Cause.OPERATOR), event_id="keeping/1"),
        _compensation(3, execution_id="kept"),
        opened,
    )


def _limits() -> Recorder:
    largest = 2**63 - 1
    return Recorder("limits", "Numbers at the ends of a 64-bit integer.").each(
        _call(occurred_at_ms=largest, policy=Policy.REPLAY, idempotency_key="k", max_epochs=2),
        _timeout(largest),
        _timeout(-(2**63)),
        _result(largest, Outcome.FAILURE, incarnation=0),
        _result(1, incarnation=largest),
        replace(_timeout(1, Cause.CANCELLED), occurred_at_ms=-(2**63)),
        _compensation(2, Outcome.UNKNOWN),
    )


def _one_transaction() -> Recorder:
    recorder = Recorder("one_transaction", "Three calls in one transaction: one checkpoint, one step of the chain.")
    calls = [replace(_call(), call_id=str(number)) for number in (7, 8, 9)]
    recorder.together(*calls)
    answers = [
        _result(1),
        _timeout(1),
        _result(1, call_id="8", incarnation=1),
        _compensation(2, call_id="9", incarnation=2),
    ]
    return recorder.together(*answers).together(_timeout(1), Said("timeouts", b"8", b"poison"))


def _same_millisecond() -> Recorder:
    recorder = Recorder("same_millisecond", "Records of one millisecond: ToolCall, Result, Compensation, Timeout.")
    together: list[Event] = [Timeout("t", CALL_ID, 1, None, Cause.DEADLINE, "planner", START_MS)]
    together += [_compensation(2), _result(1), _call()]
    return recorder.together(*(said(event, timestamp_ms=START_MS + 1) for event in together))


def _repaired() -> Recorder:
    recorder = Recorder("repaired", "A person passed over records that were deleted before they were decided.")
    return recorder.each(_call()).passed_over("results", 3).each(_timeout(1), _compensation(2), _result(1))
