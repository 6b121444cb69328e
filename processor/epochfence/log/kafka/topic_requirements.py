"""Decide which topic config values are acceptable, and which mismatches prevent the processor from starting.

topics/*.yaml has the values for new topics. Managed clusters often impose others, many of which are harmless.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches

from epochfence.errors import UsageError
from epochfence.log import topics
from epochfence.log.topics import TopicSpec, load_topic_specs, required_message_bytes
from epochfence.settings import Settings

MESSAGE_LIMIT = "max.message.bytes"
UNPACKED_LIMIT = "max.decompressed.message.bytes"
MAX_UNPACKED_RECORD_BYTES = 8 << 20
"""librdkafka unpacks gzip and lz4 without a limit, so new topics of events get this one, from Kafka 4.4 on."""
TUNING_SETTINGS = frozenset({"min.cleanable.dirty.ratio", "segment.bytes", "segment.ms"})
"""These affect only the processor's startup time."""

_MEBIBYTE = 1 << 20
_UNLIMITED_RETENTION = {"retention.ms": 100 * 365 * 86_400_000, "retention.bytes": 1 << 50}
"""Values from here up count as unlimited, since some clusters reject -1 or report it as a huge number."""
_MIN_INPUT_RETENTION = {"retention.ms": 3_600_000, "retention.bytes": 1 << 30}
"""With less, a short outage of the processor loses events."""


@dataclass(frozen=True)
class TopicRequirements:
    """Topic requirements derived from the user's settings. `skipped` names topic configs to leave unset."""

    max_body_bytes: int = Settings.model_fields["max_body_bytes"].default
    skipped: frozenset[str] = frozenset()
    outcomes_retention_ms: int | None = None

    @classmethod
    def from_settings(cls, settings: Settings) -> "TopicRequirements":
        """Raises UsageError if `skip_topic_settings` has a name that no topic sets."""
        specs = load_topic_specs().values()
        valid_names = sorted({name for spec in specs for name in spec.topic_config(replication=1)})
        for name in settings.skip_topic_settings:
            if name not in valid_names:
                matches = get_close_matches(name, valid_names, n=1)
                advice = f"did you mean {matches[0]}?" if matches else f"write a list of names from {valid_names}"
                raise UsageError(f"skip_topic_settings: no topic sets {name}; {advice}")
        return cls(settings.max_body_bytes, frozenset(settings.skip_topic_settings), settings.outcomes_retention_ms)

    def get_spec(self, name: str) -> TopicSpec:
        """Return the definition of a topic of the log, or of a published topic."""
        if name == topics.PUBLISHED_DECISIONS:
            return topics.load_published_decisions_spec()
        if name == topics.FORWARDED_UNDOS:
            return topics.load_forwarded_undos_spec()
        if name != topics.OUTCOMES:
            return load_topic_specs()[name]
        spec = topics.load_outcomes_spec()
        if self.outcomes_retention_ms is None:
            return spec
        retention = {
            "retention.ms": self.outcomes_retention_ms,
            "retention.bytes": -1,
            # Kafka deletes a segment when its newest record expires, and compaction merges segments up to this size.
            "segment.bytes": 64 * _MEBIBYTE,
            # Last, so that `--fix-config` never enables deletion under the cluster's default retention.
            "cleanup.policy": "compact,delete",
        }
        others = {setting: value for setting, value in spec.config.items() if setting not in retention}
        return spec.model_copy(update={"config": others | retention})

    def build_config(self, spec: TopicSpec, replication: int, *, minimal_size_limit: bool = False) -> dict[str, str]:
        """Return a new topic's config. `minimal_size_limit` lowers max.message.bytes to what max_body_bytes needs."""
        config = spec.topic_config(replication)
        if minimal_size_limit:
            config[MESSAGE_LIMIT] = str(self.message_limit(spec.name))
        return {name: value for name, value in config.items() if name not in self.skipped}

    def message_limit(self, name: str) -> int:
        """Return the required max.message.bytes, rounded up to whole MiB."""
        return -(-required_message_bytes(self.max_body_bytes, name) // _MEBIBYTE) * _MEBIBYTE

    def is_acceptable(self, spec: TopicSpec, replication: int, setting: str, value: str) -> bool:
        """Check a topic's config value. Skipped settings are checked only if a mismatch would block startup."""
        if setting in self.skipped and not blocks_startup(spec.name, setting):
            return True
        expected = spec.topic_config(replication)[setting]
        try:
            number = float(value)
        except ValueError:
            return set(value.lower().replace(" ", "").split(",")) == set(expected.lower().split(","))
        if setting == MESSAGE_LIMIT:
            return number >= required_message_bytes(self.max_body_bytes, spec.name)
        if setting in _UNLIMITED_RETENTION and spec.name in (topics.PUBLISHED_DECISIONS, topics.FORWARDED_UNDOS):
            return True  # its owner's choice
        if setting == "retention.ms" and spec.name == topics.OUTCOMES:
            return number == float(expected)
        if setting in _UNLIMITED_RETENTION:
            minimums = _MIN_INPUT_RETENTION if spec.name in topics.INPUT_TOPICS else _UNLIMITED_RETENTION
            return number < 0 or number >= minimums[setting]
        if setting == "delete.retention.ms":
            return number >= float(expected)
        if setting == "min.insync.replicas":
            # A stricter value is fine as long as one replica can still fail.
            return number == float(expected) or float(expected) < number < replication
        return setting in TUNING_SETTINGS and number == float(expected)


def expires_before(config: Mapping[str, str], retention_ms: int | None) -> bool:
    """Whether a topic whose policy includes `delete` may drop a record within this time. None means ever."""
    needed = _UNLIMITED_RETENTION | ({} if retention_ms is None else {"retention.ms": retention_ms})
    return any(0 <= float(config.get(setting, -1)) < minimum for setting, minimum in needed.items())


def blocks_startup(name: str, attribute: str) -> bool:
    """Return whether a mismatch in `attribute` is fatal for the topic with this unprefixed name.

    Fatal mismatches can lose or misroute records, replace broker timestamps with the sender's, or block a partition
    forever. `attribute` is a config name, `partitions`, or `topic` for a missing topic.
    """
    if attribute in _UNLIMITED_RETENTION:
        return name == topics.DECISIONS
    if attribute == MESSAGE_LIMIT:
        return name in (topics.DECISIONS, topics.EPOCH_TABLE)
    if attribute in ("message.timestamp.type", "unclean.leader.election.enable"):
        return name != topics.SCHEMAS
    return attribute in ("topic", "partitions", "cleanup.policy")
