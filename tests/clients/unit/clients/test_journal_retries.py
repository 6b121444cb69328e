"""A journal transaction is repeated if the acknowledgement of its commit is lost."""

from epochfence.clients.journal.file import MemoryJournal
from epochfence.clients.journal.interfaces import Entry
from tests.support.contract.journal import TOPIC, start


class RepeatingJournal(MemoryJournal):
    in_doubt_before_ms = 1_000

    def run(self, work):
        super().run(work)
        return super().run(work)


def test_a_start_from_before_a_failover_stays_a_possible_duplicate():
    before = start("before")._replace(released_at_ms=999)
    after = start("after")._replace(released_at_ms=1_000)
    with RepeatingJournal() as journal:
        assert journal.starts(TOPIC, "gateway", "one").begin([before, after]) == [Entry(before, "one", None), None]
