"""A log in a file with a fast clock. Its processor runs in the test's own process."""

import random
from contextlib import closing
from pathlib import Path
from unittest import mock

from epochfence.audit.live_sources import FileSource
from epochfence.clients.connections.file import encode_record
from epochfence.engine.file import decider
from epochfence.log.file.database import TOPICS
from epochfence.log.file.messages import EventToAppend
from epochfence.operations.archiving.file import FileArchiver
from epochfence.protocol import ledgers
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Result, ToolCall
from epochfence.protocol.vocabulary import RETAIN_UNTIL_ARCHIVED_MS, Orphans, Outcome, Policy
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import NoLookup, OutputDecoder
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

PREFIX = "epochfence."
DAY_MS = 86_400_000


class FastLog:
    """The clock begins `days_ago` before now. A processor runs within `with`."""

    def __init__(self, path: Path, days_ago: float = 0, parameters: Parameters | None = None, prefix: str = PREFIX):
        self.prefix = prefix
        self.path, self.parameters = path, parameters or Parameters(RETAIN_UNTIL_ARCHIVED_MS)
        self.now_ms = wall_clock_ms() - int(days_ago * DAY_MS)
        self.chance = random.Random(7)
        self._decoder = OutputDecoder(NoLookup())
        self.ahead_ms = wall_clock_ms() - decider.since_boot_ms()

    def __enter__(self):
        self._clocks = mock.patch.multiple(
            decider, wall_clock_ms=lambda: self.now_ms, since_boot_ms=lambda: self.now_ms - self.ahead_ms
        )
        self._clocks.start()
        self.decider = decider.Decider(self.path, self.prefix, self.parameters, None)
        return self

    def __exit__(self, *_):
        self.decider.close()
        self._clocks.stop()

    def order(self, word, value):
        return self.decider.run_archive_command(word, value)[0]

    def archive(self, folder, days, order=None, start_over=False, **options):
        archiver = FileArchiver(self.path, self.prefix, folder, int(days * DAY_MS), start_over=start_over)
        with closing(archiver):
            return archiver.run(order or self.order, self.now_ms, **options)

    def new_id(self):
        return self.chance.randbytes(16).hex()

    def send(self, *events):
        """Decide the events in one transaction. Returns their decisions in the same order."""
        said = [
            EventToAppend(0, INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(one)]), *encode_record(one, PREFIX))
            for one in events
        ]
        self.now_ms += 1
        found = [self._decoder.decode_decision(one.value) for one in self.decider.decide(said).decisions]
        by_id = {one.input.event_id: one for one in found}
        return [by_id[event.event_id] for event in events]

    def tool_call(self, call_id, arguments=b"{}", orphans=Orphans.COMPENSATE, runner="agent"):
        terms = 30_000, Policy.COMPENSATE, orphans, 8
        return ToolCall(self.new_id(), call_id, "charge", arguments, "", *terms, runner, "agent", self.now_ms)

    def result(self, opened, answer=b"done"):
        return Result(
            event_id=self.new_id(),
            call_id=opened.call_id,
            epoch=1,
            incarnation=opened.incarnation,
            execution_id=self.new_id(),
            outcome=Outcome.SUCCESS,
            payload=answer,
            source="agent",
            occurred_at_ms=self.now_ms,
        )

    def entry(self, name, body, keep_ms=0):
        return ledgers.build_ledger_request(
            self.new_id(), name, ledgers.APPEND, body, None, keep_ms, "agent", self.now_ms
        )

    def calls(self, call_ids, arguments_bytes=0, answer_bytes=0):
        """Open these calls at once, and commit them. No compression can shorten their bodies."""
        opened = self.send(*(self.tool_call(one, self.chance.randbytes(arguments_bytes)) for one in call_ids))
        return self.send(*(self.result(one, self.chance.randbytes(answer_bytes)) for one in opened))


def records_of(archive):
    """Every record of a log, or of the file at a path, by topic and partition."""
    archive = FileSource(archive) if isinstance(archive, Path) else archive
    found = {}
    for number in archive.partitions:
        history = archive.partition(number)
        for topic in TOPICS:
            found[topic, number] = list(history.read(archive.prefix + topic, *history.bounds(archive.prefix + topic)))
    return found
