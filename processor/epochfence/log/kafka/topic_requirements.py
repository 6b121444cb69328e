"""Says which values of a topic's settings are good enough, and which of them stop the processor.

topics/*.yaml has the values for a new topic. A company's cluster often has others, and many of those do no harm.
"""

from dataclasses import dataclass
from difflib import get_close_matches

from epochfence.errors import UsageError
from epochfence.log.topics import (
    DECISIONS,
    EPOCH_TABLE,
    INPUT_TOPICS,
    SCHEMAS,
    TopicSpec,
    load_topic_specs,
    needed_message_bytes,
)
from epochfence.settings import Settings

MESSAGE_LIMIT = "max.message.bytes"
TUNING = frozenset({"min.cleanable.dirty.ratio", "segment.bytes", "segment.ms"})
"""Another value of these only makes a start slower."""

_MEBIBYTE = 1 << 20
_FOR_EVER = {"retention.ms": 100 * 365 * 86_400_000, "retention.bytes": 1 << 50}
"""Some clusters refuse -1, or show it as a very large number."""
_LEAST_FOR_EVENTS = {"retention.ms": 3_600_000, "retention.bytes": 1 << 30}
"""With less, a short outage of the processor loses events."""


@dataclass(frozen=True)
class TopicNeeds:
    """The part of the settings on which the topics depend."""

    max_body_bytes: int = Settings.model_fields["max_body_bytes"].default
    skipped: frozenset[str] = frozenset()

    @classmethod
    def of(cls, settings: Settings) -> "TopicNeeds":
        """Raises UsageError if `skip_topic_settings` has a name that no topic sets."""
        known = sorted({name for spec in load_topic_specs().values() for name in spec.topic_config(1)})
        for name in settings.skip_topic_settings:
            if name not in known:
                alike = get_close_matches(name, known, n=1)
                advice = f"did you mean {alike[0]}?" if alike else f"the topics set {', '.join(known)}"
                raise UsageError(f"skip_topic_settings: no topic sets {name}; {advice}")
        return cls(settings.max_body_bytes, frozenset(settings.skip_topic_settings))

    def to_set(self, spec: TopicSpec, replication: int, *, is_frugal: bool = False) -> dict[str, str]:
        """The settings of a new topic. With `is_frugal` its limit on a record follows from max_body_bytes."""
        config = spec.topic_config(replication)
        if is_frugal:
            config[MESSAGE_LIMIT] = str(self.message_limit(spec.name))
        return {name: value for name, value in config.items() if name not in self.skipped}

    def message_limit(self, name: str) -> int:
        """The max.message.bytes to ask for: the needed size in whole MiB."""
        return -(-needed_message_bytes(self.max_body_bytes, name) // _MEBIBYTE) * _MEBIBYTE

    def is_enough(self, spec: TopicSpec, replication: int, setting: str, value: str) -> bool:
        """Whether a topic may have this value. A skipped setting may have any value that lets the processor start."""
        if setting in self.skipped and not stops_processor(spec.name, setting):
            return True
        wanted = spec.topic_config(replication)[setting]
        try:
            number = float(value)
        except ValueError:
            return value.lower() == wanted.lower()
        if setting == MESSAGE_LIMIT:
            return number >= needed_message_bytes(self.max_body_bytes, spec.name)
        if setting in _FOR_EVER:
            return number < 0 or number >= (_LEAST_FOR_EVENTS if spec.name in INPUT_TOPICS else _FOR_EVER)[setting]
        if setting == "delete.retention.ms":
            return number >= float(wanted)
        if setting == "min.insync.replicas" and float(wanted) < number < replication:
            return True
        return setting in TUNING | {"min.insync.replicas"} and number == float(wanted)


def stops_processor(name: str, what: str) -> bool:
    """Whether the processor must not start if this differs on the topic `name`, which has no prefix.

    With such a difference records can be lost, be in a wrong partition or have their sender's time, or a partition can
    never continue.
    """
    if what in _FOR_EVER:
        return name == DECISIONS
    if what == MESSAGE_LIMIT:
        return name in (DECISIONS, EPOCH_TABLE)
    if what in ("message.timestamp.type", "unclean.leader.election.enable"):
        return name != SCHEMAS
    return what in ("topic", "partitions", "cleanup.policy")
