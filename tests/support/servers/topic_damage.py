"""What an operator can do to a topic by accident. Each damage returns once partition 0 has lost records.

Kafka applies a retention every five minutes, but its cleaner does so every 15 s for a topic that is also compacted. So
these damages work on any broker, and need no setting of the broker itself.
"""

import time

from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.topics import load_topic_specs
from tests.support.waiting import until

_NEVER_MS = str(2**60)
_CLEANER_POLL_S = 1.0


def prepare(sandbox, name):
    """Call this before the topic gets records. The cleaner skips the newest segment, and must not start too early."""
    sandbox.alter(name, "min.compaction.lag.ms", _NEVER_MS)
    sandbox.alter(name, "segment.ms", "1")


def recreate(sandbox, name):
    sandbox.delete(name)
    sandbox.apply()


def empty(sandbox, name):
    _delete_before(sandbox, name, sandbox.end(name, 0))


def cut(sandbox, name):
    """Delete the older half. The newest records stay, and with them the newest checkpoint."""
    (records,) = sandbox.read(name)
    _delete_before(sandbox, name, records[len(records) // 2].offset)


def cut_to_last_write(sandbox, name):
    """Keep a table's last row and its checkpoint."""
    (records,) = sandbox.read(name)
    _delete_before(sandbox, name, records[-2].offset)


def _delete_before(sandbox, name, offset):
    """Kafka refuses this for a topic that is only compacted, so the operator allows it for a moment."""
    sandbox.alter(name, "cleanup.policy", "delete")
    sandbox.delete_records(name, 0, offset)
    sandbox.alter(name, "cleanup.policy", load_topic_specs()[name].config["cleanup.policy"])


def expire(sandbox, name):
    """The wrong policy stays, but no later record expires."""
    history, end = KafkaHistory(0, sandbox.admin, sandbox.reader_config), sandbox.end(name, 0)
    sandbox.alter(name, "retention.ms", "1")
    sandbox.alter(name, "cleanup.policy", "compact,delete")
    _wait_for_cleaner(lambda: history.bounds(sandbox.prefix + name).earliest >= end)
    sandbox.alter(name, "retention.ms", "-1")


def compact(sandbox, name):
    """The wrong settings stay, but no later record is compacted. A key must occur twice before the newest segment."""
    count = len(sandbox.read(name)[0])
    sandbox.alter(name, "delete.retention.ms", "0")
    sandbox.alter(name, "min.cleanable.dirty.ratio", "0.0")
    sandbox.alter(name, "cleanup.policy", "compact")
    sandbox.alter(name, "min.compaction.lag.ms", "0")
    _wait_for_cleaner(lambda: len(sandbox.read(name)[0]) < count)
    sandbox.alter(name, "min.compaction.lag.ms", _NEVER_MS)


def _wait_for_cleaner(has_run):
    until(lambda: time.sleep(_CLEANER_POLL_S) or has_run(), "the broker's cleaner has run", 120)


DAMAGES = {"recreated": recreate, "emptied": empty, "cut": cut, "expired": expire, "compacted": compact}
