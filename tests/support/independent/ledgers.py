"""Ledgers as protocol.md describes them, for the reference. A ledger here simply holds all its entries."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field
from typing import Any

from tests.support.independent.records import Event

TEN_YEARS_MS = 315_360_000_000


@dataclass
class Ledger:
    incarnation: int
    opened_at_ms: int
    entries: list[tuple[int, str, bytes]] = field(default_factory=list)  # (seq, event_id, body)
    closed: bool = False
    seq: int = 0
    closing_time_ms: int | None = None


def is_request(event: Event) -> bool:
    named = re.fullmatch(rb"~ledger/.{1,248}", event["call_id"].encode("utf-8"), re.DOTALL)
    return event["type"] == "tool_call" and named is not None and event["max_epochs"] == 0


class Ledgers:
    """The ledgers of one partition, by the call_id of their requests."""

    def __init__(self) -> None:
        self.of: dict[str, Ledger] = {}
        self._kept: list[tuple[Ledger, int]] = []

    def answer(self, event: Event, at: dict[str, Any], seq: int, retention_ms: int, max_body_bytes: int) -> bytes:
        """The payload of the decision."""
        ledger = self.of.get(event["call_id"])
        previous = ledger.entries[-1][0] if ledger is not None and ledger.entries else 0
        word = _word(ledger, event, at["timestamp_ms"], retention_ms, max_body_bytes)
        if ledger is None and word in ("ENTERED", "CLOSED"):
            ledger = self.of[event["call_id"]] = Ledger(at["offset"], at["timestamp_ms"])
        state = [-1, 0, "open"]
        if ledger is not None:
            if word == "ENTERED":
                ledger.entries.append((seq, event["event_id"], event["arguments"]))
            ledger.closed |= word == "CLOSED"
            if word in ("ENTERED", "CLOSED") or (word == "READ" and event["timeout_ms"] != 0):
                ledger.seq = seq
                self._kept.append((ledger, event["timeout_ms"]))
            state = [ledger.incarnation, len(ledger.entries), "closed" if ledger.closed else "open"]
        line = " ".join(map(str, [word, *state, previous, retention_ms, max_body_bytes])) + "\n"
        return line.encode("ascii") + (event["arguments"] if word == "ENTERED" else b"")

    def end_transaction(self, stream_time_ms: int, retention_ms: int) -> None:
        for ledger, keep_ms in self._kept:
            if ledger.closing_time_ms is None or ledger.closing_time_ms < stream_time_ms + keep_ms:
                ledger.closing_time_ms = stream_time_ms + keep_ms
        self._kept = []
        self.of = {name: one for name, one in self.of.items() if one.closing_time_ms + retention_ms >= stream_time_ms}

    def table(self) -> dict[bytes, dict[str, Any]]:
        """The fields of their records in `epoch-table` that the text fixes."""
        return {b"\0" + call_id.encode("utf-8"): _record(call_id, ledger) for call_id, ledger in self.of.items()}


def _word(ledger: Ledger | None, event: Event, timestamp_ms: int, retention_ms: int, max_body_bytes: int) -> str:
    action, body, expected = event["tool"], event["arguments"], event["idempotency_key"]
    entries = [] if ledger is None else ledger.entries
    appends = action == "append" and body is not None and re.fullmatch("[0-9]{0,18}", expected) is not None
    other = action in ("head", "close") and (body, expected) == (None, "")
    rows = (
        ("MALFORMED", lambda: not (appends or other) or event["timeout_ms"] not in range(TEN_YEARS_MS + 1)),
        ("OVERSIZED", lambda: appends and len(body) > max_body_bytes),
        ("EXPIRED", lambda: timestamp_ms - event["occurred_at_ms"] > retention_ms),
        ("READ", lambda: action == "head"),
        ("CLOSED", lambda: action == "close"),
        ("REPEATED", lambda: event["event_id"] and entries and entries[-1][1:] == (event["event_id"], body)),
        ("TOO_LATE", lambda: ledger is not None and ledger.closed),
        ("OTHER_COUNT", lambda: expected != "" and int(expected) != len(entries)),
        ("ENTERED", lambda: True),
    )
    return next(word for word, fits in rows if fits())


def _record(call_id: str, ledger: Ledger) -> dict[str, Any]:
    seq, digest = None, None
    if ledger.entries:
        seq, event_id, body = ledger.entries[-1]
        parts = hashlib.sha256(event_id.encode("utf-8")).digest() + hashlib.sha256(b"\1" + body).digest()
        digest = hashlib.sha256(parts).digest()
    return {
        "call_id": "\0" + call_id,
        "status": "UNRECOGNIZED",
        "incarnation": ledger.incarnation,
        "opened_at_ms": ledger.opened_at_ms,
        "seq": ledger.seq,
        "live_epoch": len(ledger.entries),
        "settled_epoch": len(ledger.entries) if ledger.closed else None,
        "commit_seq": seq,
        "content_digest": digest,
        "closed_at_ms": ledger.closing_time_ms,
        "arguments": None,
        "unsettled": False,
    }
