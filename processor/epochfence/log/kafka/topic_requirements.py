"""Decide which topic config values are acceptable, and which mismatches prevent the processor from starting.

topics/*.yaml has the values for new topics. Managed clusters often impose others, many of which are harmless.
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
"""These affect only the processor's startup time."""

_MEBIBYTE = 1 << 20
_FOR_EVER = {"retention.ms": 100 * 365 * 86_400_000, "retention.bytes": 1 << 50}
"""Values from here up count as unlimited, since some clusters reject -1 or report it as a huge number."""
_LEAST_FOR_EVENTS = {"retention.ms": 3_600_000, "retention.bytes": 1 << 30}
"""With less, a short outage of the processor loses events."""


@dataclass(frozen=True)
class TopicNeeds:
    """Topic requirements derived from the user's settings. `skipped` names topic configs to leave unset."""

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
        """Return a new topic's config. `minimal_size_limit` lowers max.message.bytes to what max_body_bytes needs."""
        config = spec.topic_config(replication)
        if is_frugal:
            config[MESSAGE_LIMIT] = str(self.message_limit(spec.name))
        return {name: value for name, value in config.items() if name not in self.skipped}

    def message_limit(self, name: str) -> int:
        """Return the required max.message.bytes, rounded up to whole MiB."""
        return -(-needed_message_bytes(self.max_body_bytes, name) // _MEBIBYTE) * _MEBIBYTE

    def is_enough(self, spec: TopicSpec, replication: int, setting: str, value: str) -> bool:
        """Check a topic's config value. Skipped settings are checked only if a mismatch would block startup."""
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
        # A stricter value is fine as long as one replica can still fail.
        if setting == "min.insync.replicas" and float(wanted) < number < replication:
            return True
        return setting in TUNING | {"min.insync.replicas"} and number == float(wanted)


def stops_processor(name: str, what: str) -> bool:
    """Return whether a mismatch in `attribute` is fatal for the topic with this unprefixed name.

    Fatal mismatches can lose or misroute records, replace broker timestamps with the sender's, or block a partition
    forever. `attribute` is a config name, `partitions`, or `topic` for a missing topic.
    """
    if what in _FOR_EVER:
        return name == DECISIONS
    if what == MESSAGE_LIMIT:
        return name in (DECISIONS, EPOCH_TABLE)
    if what in ("message.timestamp.type", "unclean.leader.election.enable"):
        return name != SCHEMAS
    return what in ("topic", "partitions", "cleanup.policy")
