"""A temporary SQLite index of the calls that were active since some time, so that a page need not scan the log.

A *family* is all that the log has under one call id: each use of the id, and the undo calls that roll those back. It
is named by the id of its undo call. `RecentCalls.refresh` takes three steps for each batch of new decisions:

1. Read the earlier history of the calls that began before the index.
2. Apply the decisions to the summaries of their families, which are stored as pickles.
3. Write one row for each call of these families. queries.py reads those rows.

A call and its undo call may be in different partitions, and one of them may be older than the index. So after the last
batch, the missing one is read from the log.
"""

import pickle
import sqlite3
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import groupby, islice
from typing import cast

from epochfence.audit.archive import Decided, LogSource
from epochfence.audit.call_history import fetch_events
from epochfence.audit.console.filters import Happening
from epochfence.audit.console.paging import sort_key
from epochfence.audit.escalated_calls import DecisionTailer
from epochfence.audit.outcome_counts import translate_disk_errors
from epochfence.audit.search import list_searchable_fields
from epochfence.audit.summaries import (
    MAX_CLOCK_SKEW_MS,
    fetch_input_events,
    load_outer_states,
    merge_undos,
    read_unmerged,
)
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.errors import AccessError
from epochfence.protocol.conventions.reason_codes import parse_event_reason
from epochfence.protocol.conventions.relations import get_conversation, is_undo, to_undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import EventType
from epochfence.stories import State
from epochfence.stories.causes import cause_key, describe_escalation, format_group_reason, mask_ids
from epochfence.stories.story import CallSummary

_BATCH_SIZE = 10_000
_MAX_BATCH_BYTES = 32 << 20
_MAX_TEXTS = 64
"""For each use of an id. A failing undo may have another error for each of thousands of attempts."""

# `key` is the call's `sort_key`. The bodies have a table of their own, so that counting does not read them.
_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32000;
CREATE TABLE families (name PRIMARY KEY, last_ms, pickled);
CREATE TABLE calls (
    key PRIMARY KEY, family, tool, tenant, state, reason, problem, unanswered, finished, began_ms, last_ms
);
CREATE TABLE texts (key PRIMARY KEY, uuid, data, words);
CREATE TABLE happenings (key, happening, at_ms);
CREATE INDEX happenings_by_key ON happenings (key);
CREATE TABLE conversations (name, key, PRIMARY KEY (name, key)) WITHOUT ROWID;
"""

_CallRef = tuple[str, int | None]  # call_id and incarnation


@dataclass
class _Family:
    parts: list[CallSummary] = field(default_factory=list)
    """Not merged."""
    texts: dict[_CallRef, set[bytes]] = field(default_factory=dict)
    last_ms: int = 0
    keys: list[str] = field(default_factory=list)
    """Of its rows."""
    is_whole: bool = False
    """Whether the log was searched for its older parts."""

    def find_part(self, decision: Decision) -> CallSummary | None:
        return next((part for part in self.parts[::-1] if _to_ref(part) == _to_ref(decision)), None)

    def add_texts(self, decision: Decision, event: Event | None) -> None:
        texts = self.texts.setdefault(_to_ref(decision), set())
        if len(texts) < _MAX_TEXTS:
            fields = [] if event is None else list_searchable_fields(event)
            reason = map(str.encode, parse_event_reason(decision.input.event_id) if decision.outcome else ())
            texts.add(b"\0".join((*fields, decision.payload or b"", *reason)).lower())


class RecentCalls:
    """One thread calls `refresh` and `evict`, and uses `log`. Any thread may call the other methods.

    Methods raise UsageError if the temporary directory is full. After any error of `refresh`, use a new index.
    """

    def __init__(self, log: LogSource, since_ms: int) -> None:
        self._log = log
        self.since_ms = since_ms
        """Every call with a decision since then is in the index."""
        topic = log.facts.decisions_topic
        offsets = {n: fetch_offset_for_time(log.partition(n), topic, since_ms) for n in log.partitions}
        self.has_whole_log = all(offsets[n] <= log.partition(n).bounds(topic).earliest for n in offsets)
        self.version = 0
        """Rises with each change."""
        self._tailer = DecisionTailer(log, offsets)
        self._lock = threading.RLock()
        self._db = sqlite3.connect("", check_same_thread=False)
        self._db.executescript(_SCHEMA)

    @contextmanager
    def connect(self) -> Iterator[sqlite3.Connection]:
        """The index does not change within this block."""
        with self._lock, translate_disk_errors(), self._db:
            yield self._db

    def refresh(self, on_decision: Callable[[Decision], None], should_stop: Callable[[], bool]) -> None:
        """Apply the new decisions. Raises like `read_summaries` and `DecisionTailer.read`."""
        incomplete: set[str] = set()
        about_calls = (one for one in self._tailer.read_decided() if _is_about_call(one.decision))
        for partition, decided in groupby(about_calls, lambda one: one.partition):
            while (batch := _take_batch(decided)) and not should_stop():
                incomplete |= self._add_batch(partition, batch)
                for decision in batch:
                    on_decision(decision)
            if should_stop():
                return
        self._add_older_relatives(incomplete)

    def _add_batch(self, partition: int, decisions: list[Decision]) -> set[str]:
        """Return the names of the families that may lack a part."""
        families = self._load_families({_get_family_name(decision.call_id) for decision in decisions})
        _add_parts(families, self._read_earlier_history(partition, decisions, families))
        happenings = []
        for decision, event in fetch_input_events(self._log, partition, decisions):
            family = families[_get_family_name(decision.call_id)]
            part = family.find_part(decision)
            if part is None or (decision.call_seq == 1 and decision.seq > part.seq):
                part = CallSummary(decision.call_id)
                family.parts.append(part)
            family.last_ms = max(family.last_ms, decision.input.timestamp_ms)
            family.add_texts(decision, event)
            happenings += [(family, part, one, decision.input.timestamp_ms) for one in _apply(part, decision, event)]
        repeats = self._read_repeated_requests(partition, decisions, families)
        with self.connect() as db:
            self._store_families(families)
            db.executemany("INSERT OR IGNORE INTO conversations VALUES (?, ?)", repeats)
            rows = ((_find_key(family, part), happening, at_ms) for family, part, happening, at_ms in happenings)
            db.executemany("INSERT INTO happenings VALUES (?, ?, ?)", rows)
        return {name for name, family in families.items() if self._find_missing_relative(family)}

    def _read_repeated_requests(
        self, partition: int, decisions: list[Decision], families: dict[str, _Family]
    ) -> list[tuple[str, str]]:
        """Return (conversation, key) pairs. A keyed call belongs to each conversation that has requested it."""
        repeats = [one for one in decisions if one.event is EventType.TOOL_CALL and not one.opens_call]
        events = fetch_events(self._log, partition, repeats, ignore=(AccessError,))
        pairs = []
        for decision in repeats:
            call = events.get((decision.input.topic, decision.input.offset))
            family = families[_get_family_name(decision.call_id)]
            part = family.find_part(decision)
            if isinstance(call, ToolCall) and part and (name := get_conversation(call.call_id, call.labels)):
                pairs.append((name, _find_key(family, part)))
        return pairs

    def _read_earlier_history(
        self, partition: int, decisions: list[Decision], families: dict[str, _Family]
    ) -> list[CallSummary]:
        """Return the calls that this batch continues and the index lacks, as they were before the batch."""
        firsts = {_to_ref(decision): decision for decision in reversed(decisions)}.values()
        continued = (first for first in firsts if first.call_seq > 1)
        unknown = [first for first in continued if families[_get_family_name(first.call_id)].find_part(first) is None]
        since_ms = max(0, min((first.input.timestamp_ms for first in unknown), default=0) - MAX_CLOCK_SKEW_MS)
        last_seqs = {partition: decisions[0].seq - 1}
        return read_unmerged(self._log, {first.call_id for first in unknown}, since_ms, last_seqs)

    def _find_missing_relative(self, family: _Family) -> tuple[str, int] | None:
        """Return the id of a call or an undo call that the family may lack, and the time from which to search."""
        if family.is_whole or self.has_whole_log:
            return None
        call_ids = {part.call_id for part in family.parts}
        for part in family.parts:
            if part.undoes is not None and part.undoes not in call_ids:
                return part.undoes, 0
            if part.is_success and part.changed_at_ms < self.since_ms and to_undo_id(part.call_id) not in call_ids:
                return to_undo_id(part.call_id), max(0, part.began_ms - MAX_CLOCK_SKEW_MS)
        return None

    def _add_older_relatives(self, names: set[str]) -> None:
        families = self._load_families(names)
        if missing := dict(filter(None, map(self._find_missing_relative, families.values()))):
            _add_parts(families, read_unmerged(self._log, missing, min(missing.values())))
            for family in families.values():
                family.is_whole = True
            self._store_families(families)

    def _load_families(self, names: Iterable[str]) -> dict[str, _Family]:
        families = {}
        with self.connect() as db:
            for name in names:
                row = db.execute("SELECT pickled FROM families WHERE name = ?", (name,)).fetchone()
                # Safe to unpickle: only this object writes to the database.
                families[name] = _Family() if row is None else cast(_Family, pickle.loads(row[0]))
        return families

    def _store_families(self, families: dict[str, _Family]) -> None:
        calls, texts, conversations, pickles, stale_keys, moves = [], [], [], [], [], []
        for name, family in families.items():
            merged = {sort_key(call): call for call in _merge(family)}
            for key in set(family.keys) - merged.keys():  # an undo call has met the call that it rolls back
                stale_keys.append((key,))
                moves += [(_find_key(family, part), key) for part in family.parts if sort_key(part) == key]
            family.keys = list(merged)
            pickles.append((name, family.last_ms, pickle.dumps(family)))
            for key, call in merged.items():
                calls.append((key, name, *_to_columns(call)))
                conversations.append((call.conversation, key))
                texts.append((key, (call.uuid or "").replace("-", ""), _join_data(family, call), _join_words(call)))
        with self.connect() as db:
            db.executemany("DELETE FROM calls WHERE key = ?", stale_keys)
            db.executemany("DELETE FROM texts WHERE key = ?", stale_keys)
            db.executemany("UPDATE happenings SET key = ? WHERE key = ?", moves)
            db.executemany("INSERT OR REPLACE INTO families VALUES (?, ?, ?)", pickles)
            db.executemany("INSERT OR REPLACE INTO calls VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", calls)
            db.executemany("INSERT OR REPLACE INTO texts VALUES (?, ?, ?, ?)", texts)
            db.executemany("INSERT OR IGNORE INTO conversations VALUES (?, ?)", conversations)  # also ignores NULL
            self.version += 1

    def evict(self, before_ms: int) -> None:
        """Drop the families that have had no decision since then."""
        with self.connect() as db:
            old_names = "SELECT name FROM families WHERE last_ms < :ms"
            for statement in (
                f"DELETE FROM texts WHERE key IN (SELECT key FROM calls WHERE family IN ({old_names}))",
                f"DELETE FROM calls WHERE family IN ({old_names})",
                "DELETE FROM conversations WHERE key NOT IN (SELECT key FROM calls)",
                "DELETE FROM happenings WHERE at_ms < :ms",
                "DELETE FROM families WHERE last_ms < :ms",
            ):
                if db.execute(statement, {"ms": before_ms}).rowcount:
                    self.has_whole_log = False
                    self.version += 1
            self.since_ms = max(self.since_ms, before_ms)

    def read_summaries(self, keys: Collection[str]) -> list[CallSummary]:
        """Return the calls with these keys, in that order, unless they were evicted."""
        with self.connect() as db:
            names = {row[0] for key in keys for row in db.execute("SELECT family FROM calls WHERE key = ?", (key,))}
            calls = {sort_key(call): call for family in self._load_families(names).values() for call in _merge(family)}
        return load_outer_states(self._read_parts, [calls[key] for key in keys if key in calls])

    def read_call(self, call_id: str) -> CallSummary | None:
        """Return the newest call with this id."""
        (family,) = self._load_families([_get_family_name(call_id)]).values()
        calls = [call for call in _merge(family) if call.call_id == call_id]
        return load_outer_states(self._read_parts, calls)[-1] if calls else None

    def _read_parts(self, call_ids: set[str], since_ms: int) -> list[CallSummary]:
        families = self._load_families(set(map(_get_family_name, call_ids)))
        return [part for family in families.values() for part in family.parts if part.has_state]


def _is_about_call(decision: Decision) -> bool:
    return decision.status is not None and not decision.is_question


def _take_batch(decided: Iterator[Decided]) -> list[Decision]:
    batch = []
    size = 0
    for one in islice(decided, _BATCH_SIZE):
        decision = one.decision
        batch.append(decision)
        size += len(decision.payload or b"") + len((decision.dispatch and decision.dispatch.arguments) or b"")
        if size > _MAX_BATCH_BYTES:
            break
    return batch


def _get_family_name(call_id: str) -> str:
    return call_id if is_undo(call_id) else to_undo_id(call_id)


def _to_ref(call: CallSummary | Decision) -> _CallRef:
    return call.call_id, call.incarnation


def _apply(part: CallSummary, decision: Decision, event: Event | None) -> list[Happening]:
    """Apply a decision, and return what has happened to the call."""
    if decision.seq <= part.seq:  # the part was read from the log after this decision
        return []
    undo_failures = part.undo_failures
    has_changed = part.take(decision, event)
    happenings = [Happening.UNDO_FAILED] if part.undo_failures > undo_failures else []
    if has_changed and part.state is State.NEEDS_A_PERSON:
        happenings.append(Happening.ESCALATED)
    return happenings


def _add_parts(families: dict[str, _Family], parts: Iterable[CallSummary]) -> None:
    for part in parts:
        family = families[_get_family_name(part.call_id)]
        if _to_ref(part) in map(_to_ref, family.parts):
            continue
        family.parts.append(part)
        labels = (f"{name}={value}" for name, value in part.labels.items())
        fields = (*map(str.encode, (part.call_id, part.tool, *labels)), part.arguments or b"", part.answer or b"")
        family.texts.setdefault(_to_ref(part), set()).add(b"\0".join(fields).lower())


def _merge(family: _Family) -> list[CallSummary]:
    parts = [part for part in family.parts if part.has_state]
    return merge_undos(parts) if len(parts) > 1 else parts


def _find_key(family: _Family, part: CallSummary) -> str:
    """Return the key of the row that shows this part. An undo call is shown with the call that it rolls back."""
    calls = _merge(family)
    own = (call for call in calls if _to_ref(call) == _to_ref(part))
    targets = (call for call in calls[::-1] if call.undo_call_id == part.call_id)
    return sort_key(next(own, None) or next(targets, part))


def _to_columns(call: CallSummary) -> tuple[object, ...]:
    reason = format_group_reason(call)
    last_ms = max(call.changed_at_ms, call.answered_at_ms or 0, call.undo_failed_at_ms or 0)
    outcome = str(call.state), reason, mask_ids(reason), call.is_unchecked, call.is_finished
    return call.tool, call.tenant, *outcome, call.began_ms, last_ms


def _join_data(family: _Family, call: CallSummary) -> bytes:
    """What the call's events say, and those of its undo call."""
    refs = (ref for ref in family.texts if ref == _to_ref(call) or ref[0] == call.undo_call_id)
    return b"\0".join(text for ref in refs for text in family.texts[ref])


def _join_words(call: CallSummary) -> bytes:
    """What the pages say about the call."""
    words = [call.headline, call.sentence, format_group_reason(call)]
    if call.state is State.NEEDS_A_PERSON:
        words += [cause_key(call), describe_escalation(call)]
    return "\0".join(words).encode(errors="replace").lower()
