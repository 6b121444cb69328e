"""A temporary SQLite index of the calls that were active since some time, and of older ones that are still open.

`refresh` applies new decisions to the calls' families (families.py), and writes their rows to the table `calls`, which
queries.py reads. A family that began before the index is read again from the log, whole, before it gets rows.
"""

import json
import pickle
import sqlite3
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import groupby, islice
from typing import cast

from epochfence.audit.archive import Decided, LogSource
from epochfence.audit.call_history import fetch_events
from epochfence.audit.console.families import Family, Row, get_family_name
from epochfence.audit.console.paging import sort_key
from epochfence.audit.decrypting import decrypt_pair
from epochfence.audit.escalated_calls import DecisionTailer
from epochfence.audit.outcome_counts import translate_disk_errors
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, fetch_input_events, load_outer_states, read_full_histories
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.errors import AccessError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType
from epochfence.stories import State
from epochfence.stories.story import Story
from epochfence.wire.routing import partition_for_key

_BATCH_SIZE = 10_000
_MAX_BATCH_BYTES = 32 << 20
_SCHEMA = f"""
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32000;
CREATE TABLE families (name PRIMARY KEY, last_ms, is_open, pickled);
CREATE TABLE calls ({", ".join(Row._fields)}, PRIMARY KEY (key));
"""


class RecentCalls:
    """One thread calls `refresh`, `add_open_calls` and `evict`, and uses `log`. Any thread may call the other methods.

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
        self.tools = self.tenants = frozenset[str]()
        self.latest_ms: dict[tuple[str, str | None, str], int] = {}
        """When each (tool, tenant, happening) was last seen."""
        self._open_keys: set[str] = set()
        self._tailer = DecisionTailer(log, offsets)
        self._lock = threading.RLock()
        self._db = sqlite3.connect("", check_same_thread=False)
        self._db.executescript(_SCHEMA)

    def reaches(self, since_ms: int) -> bool:
        return self.has_whole_log or self.since_ms <= since_ms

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
                families = self._load({get_family_name(decision.call_id) for decision in batch})
                self._apply(partition, batch, families)
                incomplete |= self._store(families.values())
                for decision in batch:
                    on_decision(decision)
            if should_stop():
                return
        # This comes last, because a call and its undo call may be in different partitions.
        self._complete(incomplete)

    def add_open_calls(self, calls: Iterable[Story]) -> None:
        """Read those of these calls that have had no decision since the index begins."""
        old = {sort_key(call): call for call in calls if not self.reaches(call.began_ms)}
        unseen = [call for key, call in old.items() if key not in self._open_keys]
        self._open_keys = set(old)
        families = self._load({get_family_name(call.call_id) for call in unseen})
        if missing := [call for call in unseen if sort_key(call) not in families[get_family_name(call.call_id)].keys]:
            call_ids = {one for call in missing for one in (call.call_id, get_family_name(call.call_id))}
            self._complete(self._reread(call_ids, max(0, min(call.began_ms for call in missing) - MAX_CLOCK_SKEW_MS)))

    def _complete(self, names: set[str]) -> None:
        while names:
            call_ids, times_ms = set[str](), []
            for family in self._load(names).values():
                if (since_ms := family.find_missing_since_ms(self.since_ms)) is not None:
                    call_ids |= family.call_ids
                    times_ms.append(since_ms)
            names = self._reread(call_ids, min(times_ms, default=0))

    def _reread(self, call_ids: set[str], since_ms: int) -> set[str]:
        """Replace the families of these ids by what the log has. Return the names of the still incomplete ones."""
        stored = self._load(set(map(get_family_name, call_ids)))
        families = {name: Family(name, read_from_ms=since_ms, keys=old.keys) for name, old in stored.items()}
        count = self._log.facts.partition_count
        for partition in self._log.partitions:
            if keys := {key for key in map(str.encode, call_ids) if partition_for_key(key, count) == partition}:
                decisions = read_full_histories(self._log, partition, keys, since_ms)
                self._apply(partition, list(filter(_is_about_call, decisions)), families)
        return self._store(families.values())

    def _apply(self, partition: int, decisions: list[Decision], families: dict[str, Family]) -> None:
        repeats = [one for one in decisions if one.event is EventType.TOOL_CALL and not one.opens_call]
        requests = fetch_events(self._log, partition, repeats, ignore=(AccessError,))
        for decision, event in fetch_input_events(self._log, partition, decisions):
            position = decision.input.topic, decision.input.offset
            families[get_family_name(decision.call_id)].take(
                decision, event or decrypt_pair(self._log, decision, requests.get(position))[1]
            )

    def _load(self, names: Iterable[str]) -> dict[str, Family]:
        families = {}
        with self.connect() as db:
            for name in names:
                row = db.execute("SELECT pickled FROM families WHERE name = ?", (name,)).fetchone()
                # Safe to unpickle: only this object writes to the database.
                families[name] = Family(name) if row is None else cast(Family, pickle.loads(row[0]))
        return families

    def _store(self, families: Collection[Family]) -> set[str]:
        """Return the names of the incomplete families, whose rows stay as they were."""
        incomplete, rows, stale_keys, pickles = set(), list[Row](), list[tuple[str]](), []
        for family in families:
            if not self.has_whole_log and family.find_missing_since_ms(self.since_ms) is not None:
                incomplete.add(family.name)
                is_open = True
            else:
                new_rows = family.build_rows()
                keys = [row.key for row in new_rows]
                stale_keys += [(key,) for key in family.keys if key not in keys]  # an undo call has met its target
                family.keys = keys
                rows += new_rows
                is_open = any(State(row.state).is_open for row in new_rows)
            pickles.append((family.name, family.last_ms, is_open, pickle.dumps(family)))
        with self.connect() as db:
            db.executemany("DELETE FROM calls WHERE key = ?", stale_keys)
            db.executemany(f"INSERT OR REPLACE INTO calls VALUES ({', '.join('?' * len(Row._fields))})", rows)
            db.executemany("INSERT OR REPLACE INTO families VALUES (?, ?, ?, ?)", pickles)
            self._note_names(rows)
            self.version += 1
        return incomplete

    def _note_names(self, rows: list[Row]) -> None:
        self.tools |= {row.tool for row in rows if row.tool}
        self.tenants |= {row.tenant for row in rows if row.tenant}
        for row in rows:
            for happening, at_ms in json.loads(row.happenings) if row.happenings else ():
                name = row.tool, row.tenant, happening
                self.latest_ms[name] = max(at_ms, self.latest_ms.get(name, 0))

    def evict(self, before_ms: int) -> None:
        """Drop the closed families that have had no decision since then."""
        old = "FROM families WHERE last_ms < ? AND NOT is_open"
        with self.connect() as db:
            db.execute(f"DELETE FROM calls WHERE family IN (SELECT name {old})", [before_ms])
            if db.execute(f"DELETE {old}", [before_ms]).rowcount:
                self.has_whole_log = False
                self.version += 1
            self.since_ms = max(self.since_ms, before_ms)

    def read_summaries(self, keys: Collection[str]) -> list[Story]:
        """Return the calls with these keys, in that order, unless they were evicted."""
        with self.connect() as db:
            names = {row[0] for key in keys for row in db.execute("SELECT family FROM calls WHERE key = ?", (key,))}
            calls = {sort_key(call): call for family in self._load(names).values() for call in family.merge()}
        return load_outer_states(self._read_parts, [calls[key] for key in keys if key in calls])

    def read_call(self, call_id: str) -> Story | None:
        """Return the newest call with this id."""
        (family,) = self._load([get_family_name(call_id)]).values()
        calls = [call for call in family.merge() if call.call_id == call_id and sort_key(call) in family.keys]
        return load_outer_states(self._read_parts, calls)[-1] if calls else None

    def _read_parts(self, call_ids: set[str], since_ms: int) -> list[Story]:
        families = self._load(set(map(get_family_name, call_ids)))
        return [story for family in families.values() for story in family.stories]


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
