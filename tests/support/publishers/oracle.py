"""Judge a published topic by the scripts of the calls, and by what was done to each replica.

A record is judged when it is written. A replica's calls are judged whenever it is idle, ready and without lag.
"""

import io
import json
import math
from collections import Counter, defaultdict

import fastavro

from epochfence.log.topics import DECISIONS, OUTCOMES, PUBLISHED_DECISIONS
from epochfence.wire.data_files import read_outcome_schema, read_published_decision_schema
from tests.support.logs.builders import HELD
from tests.support.publishers.calls import LOG_RETENTION_MS, UNRESOLVED

_EFFECTS = ("done", "kept")
_SCHEMAS = {
    OUTCOMES: fastavro.parse_schema(json.loads(read_outcome_schema())),
    PUBLISHED_DECISIONS: fastavro.parse_schema(json.loads(read_published_decision_schema())),
}


class _Oracle:
    topic = ""

    def __init__(self, cluster, calls, logged):
        self._cluster, self._calls, self._logged = cluster, calls, logged
        self.faults = []
        self.judged = Counter()
        """How often the topic was judged, by process."""
        self._checks = Counter()

    def fail(self, kind, detail):
        self.faults.append((kind, f"{detail}, at {self._cluster.now_s:.1f} s"))

    def _decode(self, record):
        if record.value.startswith(b"{"):
            return json.loads(record.value) | {"schema_id": None}
        fields = fastavro.schemaless_reader(io.BytesIO(record.value[5:]), _SCHEMAS[self.topic])
        return fields | {"schema_id": record.value[4]}

    def allow_time_to_notice(self, process):
        """A publisher looks at its topic every two seconds. Until then, it cannot know of a freeze or a new topic."""
        self._checks[process] = -2

    def on_request(self, process, kind, topic):
        if kind == "register":
            process.schema_id = self._cluster.schema_id
        self._checks[process] += (kind, topic) == ("describe", self.topic)

    def on_fence(self, process):
        pass

    def on_commit(self, topic, record):
        pass

    def on_idle(self, process):
        status = process.status
        if self._checks[process] < 0 or not status.topic_partitions:
            return
        ends = {
            number: len(self._cluster.partition(DECISIONS, number).records) for _, number in status.topic_partitions
        }
        status.record_end_offsets(ends)
        (lag,) = (family for family in status.collect() if family.name.endswith("lag_records"))
        if status.ready().ok and not any(sample.value for sample in lag.samples):
            self.judged[process] += 1
            self._judge(process)


class DecisionOracle(_Oracle):
    """Reads as the guide says: it keeps the first record of each partition and seq."""

    topic = PUBLISHED_DECISIONS

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.on_new_topic()

    def on_new_topic(self):
        self._seqs = defaultdict(set)

    def on_write(self, process, partition, record):
        ((_, position),) = record.headers
        if position.split()[1].decode() != self._cluster.topics[self.topic].topic_id:
            return  # it was in flight when the topic was recreated, which the guide admits
        fields, seen = self._decode(record), self._seqs[partition]
        seq = fields["seq"]
        offset, decision = self._calls.decisions[partition][seq - 1]
        if (fields["offset"], fields["call_id"], fields["verdict"]) != (offset, decision.call_id, decision.verdict):
            self.fail("a record is false", fields)
        if seq not in seen and seq < max(seen, default=0) and seq > self._calls.archived_seqs[partition]:
            self.fail("a decision is out of order", f"seq {seq} of partition {partition}")
        seen.add(seq)

    def _judge(self, process):
        for partition, decided in self._calls.decisions.items():
            first = 1 + self._calls.archived_seqs[partition] * ("decisions may be left out" in self._logged)
            if missing := set(range(first, len(decided) + 1)) - self._seqs[partition]:
                self.fail("a decision is missing", f"seq {min(missing)} of partition {partition}, says {process.name}")


class OutcomeOracle(_Oracle):
    topic = OUTCOMES

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.blind_until_ms = defaultdict(int)
        """By replica: the time up to which the log was archived before its state file had read it."""
        self._ever_blind_until_ms = 0
        self.shortest_retention_ms = math.inf
        self.topic_retention_ms = math.inf
        self._shown = {}
        self._last_judged = {}
        self._known_at_fence = {}
        self.on_new_topic()

    def on_new_topic(self):
        self._newest = {}

    def note_blindness(self, replica):
        self.blind_until_ms[replica] = max(self._calls.cut_at_ms.values(), default=0)
        self._ever_blind_until_ms = max(self._ever_blind_until_ms, self.blind_until_ms[replica])

    def on_fence(self, process):
        uses = (one for uses in self._calls.by_id.values() for one in uses)
        self._known_at_fence[process] = {(one.call_id, one.incarnation): len(one.outcomes) - 1 for one in uses}

    def on_write(self, process, partition, record):
        """Aborted records count too, because readers may use any isolation level."""
        fields = self._decode(record)
        key = fields["call_id"], fields["incarnation"]
        uses = self._calls.by_id.get(fields["call_id"], ())
        outcomes = next((one.outcomes for one in uses if one.incarnation == fields["incarnation"]), [])
        oldest = max(0, self._shown.get(key, 0), self._known_at_fence[process].get(key, 0))
        if fields["outcome"] in outcomes[oldest:]:
            self._shown[key] = outcomes.index(fields["outcome"], oldest)
        else:
            kind = "a record regresses" if fields["outcome"] in outcomes else "a record is false"
            self.fail(kind, f"{process.name} writes {fields['outcome']} for {key}, after {outcomes}")

    def on_commit(self, topic, record):
        if topic is not self._cluster.topics[OUTCOMES]:
            return
        call_id, fields = record.key.decode(), self._decode(record)
        previous = self._newest.get(call_id)
        self._newest[call_id] = fields | {"written_at_ms": self._cluster.now_s * 1000}
        if previous and previous["outcome"] in _EFFECTS and fields["outcome"] not in _EFFECTS:
            (replaced,) = (one for one in self._calls.by_id[call_id] if one.incarnation == previous["incarnation"])
            is_remembered = self._cluster.now_s * 1000 - replaced.opened_at_ms < self.shortest_retention_ms
            if set(replaced.outcomes) <= set(_EFFECTS) and is_remembered:
                self.fail("a standing effect is overwritten", f"{call_id} now reads {fields['outcome']}")

    def expire(self):
        """As soon as Kafka may."""
        since_ms = self._cluster.now_s * 1000 - self.topic_retention_ms
        self._newest = {key: fields for key, fields in self._newest.items() if fields["written_at_ms"] > since_ms}

    def _judge(self, process):
        self.expire()
        is_writer = process in self._cluster.list_active() and process.status.is_active
        situation = is_writer, sum(map(len, self._calls.decisions.values())), list(map(id, self._newest.values()))
        if self._last_judged.get(process) == situation:
            return
        self._last_judged[process] = situation
        blind_until_ms = self.blind_until_ms[process.name] if is_writer else self._ever_blind_until_ms
        shard = process.options.shard
        for call_id, uses in self._calls.by_id.items():
            if self._calls.route(call_id) % shard.count != shard.index:
                continue
            ended = [one for one in uses if one.outcomes]
            # The limit in guarantees.md: without the archive, a new file cannot know calls from around the cut.
            is_unknowable = blind_until_ms and uses[0].opened_at_ms <= blind_until_ms + LOG_RETENTION_MS
            if ended and not (is_unknowable and "archived" in self._logged):
                self._judge_call(process, ended, self._newest.get(call_id), is_writer)

    def _judge_call(self, process, uses, record, is_writer):
        shown = max(uses, key=lambda one: (*_rank(one.outcomes[-1]), one.incarnation))
        age_ms = self._cluster.now_s * 1000 - uses[0].opened_at_ms
        may_be_forgotten = age_ms > self.shortest_retention_ms
        about = f"{shown.call_id} is {shown.outcomes}, and {process.name} is ready"
        if record is None:
            if not may_be_forgotten:
                self.fail("a call has no record", about)
            elif is_writer and not shown.is_resolved:
                self.fail("an unresolved call has aged out", about)
            return
        # A file that has forgotten some uses of an id shows the others.
        allowed = {(one.incarnation, one.outcomes[-1]) for one in (uses if may_be_forgotten else [shown])}
        if (record["incarnation"], record["outcome"]) not in allowed:
            self.fail("a record is stale", f"{about}, but its record says {record['outcome']}")
        elif is_writer and not may_be_forgotten:
            self._judge_details(process, shown, record, about)

    def _judge_details(self, process, shown, record, about):
        if record["labels"] != {"order": shown.call_id.rstrip("-")}:
            self.fail("a record has lost its labels", about)
        if process.options.is_avro and record["schema_id"] != process.schema_id:
            self.fail("a record has another schema", about)
        has_answer = HELD.decode() in (record["answer"] or "")
        is_archived = shown.opened_at_ms <= self._calls.cut_at_ms[self._calls.route(shown.call_id)]
        if has_answer != (process.options.with_answers and shown.has_answer) and (has_answer or not is_archived):
            self.fail("an answer is published" if has_answer else "an answer is missing", about)


def _rank(outcome):
    """The guide's rule for a reused id: an effect, before a doubt, before the newest."""
    return outcome in _EFFECTS, outcome in UNRESOLVED
