"""The rules that both published topics follow.

| the topic | the publisher |
|---|---|
| is missing, or was recreated | creates it if necessary, and fills it again |
| has changed a setting that matters | starts over with the new value |
| hides its settings | lowers its guess of `max.message.bytes` whenever a batch is refused |
| would destroy records | refuses it |
| differs from its definition in another way | warns |
"""

import time
from collections.abc import Callable

from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType

from epochfence.errors import AccessError, ClusterError, EpochfenceError, UsageError, get_missing, tag_not_found
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, failed_with, mark_topic_present, wait_for_response
from epochfence.log.kafka.errors import NO_RESPONSE_CODES
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.topic_metadata import NO_TOPIC_ID, fetch_topic_descriptions, fetch_topic_metadata
from epochfence.log.kafka.topic_requirements import MESSAGE_LIMIT, TopicRequirements, expires_before
from epochfence.log.kafka.topic_setup import compare_config, ensure_topic
from epochfence.log.topics import DECISIONS, OUTCOMES, topic_name
from epochfence.logger import Logger
from epochfence.operations.publishing.decision_positions import TopicIds
from epochfence.operations.publishing.gapless_writer import BatchTooLargeError
from epochfence.operations.publishing.target import get_max_record_bytes
from epochfence.settings import Settings

log = Logger()

_CHECK_INTERVAL_S = 2.0
_WATCHED_SETTINGS = ("cleanup.policy", "retention.ms", "retention.bytes", MESSAGE_LIMIT)
_MIN_GUESS_BYTES = 1_000


class PublishedTopic:
    """A published topic and its log, as of the last `refresh`. Methods raise ClusterError during an outage."""

    def __init__(self, name: str, settings: Settings, bootstrap: str, admin: AdminClient) -> None:
        self.name = topic_name(settings.topic_prefix, name)
        self.source = topic_name(settings.topic_prefix, DECISIONS)
        self._settings = settings
        self._bootstrap = bootstrap
        self._admin = admin
        self._requirements = TopicRequirements.from_settings(settings)
        self._spec = self._requirements.get_spec(name)
        self.config: dict[str, str] = {}
        self.refresh()

    def refresh(self) -> None:
        """Create the topic if it is missing, and describe it. Raises UsageError if the log is missing."""
        prefix = self._settings.topic_prefix
        self.log = fetch_topic_metadata(self._admin, reader_config(self._settings, self._bootstrap), prefix)
        ensure_topic(self._admin, self._spec, prefix, self._bootstrap, self._requirements)
        source, target = fetch_topic_descriptions(self._admin, [self.source, self.name], RESPONSE_TIMEOUT_S)
        mark_topic_present(self.name)
        self.partition_count = len(target.partitions)
        self.described_ids = TopicIds(str(source.topic_id), str(target.topic_id))
        has_ids = self.log.decisions_topic_id != NO_TOPIC_ID
        self.ids = TopicIds(self.log.decisions_topic_id, self.described_ids.target if has_ids else NO_TOPIC_ID)
        self._next_check_s = 0.0
        self._adopt(self._fetch_config())

    def _adopt(self, config: dict[str, str]) -> None:
        if loss := self._find_loss(config):
            raise UsageError(f"{self.name} {loss}")
        if config != self.config:
            for difference in compare_config(self.name, self._spec, 1, config, self._requirements).differences:
                log.warning("the topic differs from its definition", why=str(difference))
        self.config = config
        self.max_bytes = get_max_record_bytes(int(config.get(MESSAGE_LIMIT, 0)) or None)

    def _find_loss(self, config: dict[str, str]) -> str | None:
        policy = config.get("cleanup.policy", "")
        if self._spec.name != OUTCOMES:
            is_compacted = "compact" in policy
            return "is compacted, and would lose decisions: set its cleanup.policy to delete" if is_compacted else None
        if "delete" in policy and expires_before(config, self._settings.outcomes_retention_ms):
            return (
                "would delete outcomes that must stay: run `epochfence topics apply --fix-config`, or set "
                "outcomes_retention_ms to the topic's retention.ms"
            )
        return None

    def _fetch_config(self) -> dict[str, str]:
        """Return the watched settings, or {} if the cluster does not show them. Raises AccessError."""
        resource = ConfigResource(ResourceType.TOPIC, self.name)
        (future,) = self._admin.describe_configs([resource], request_timeout=RESPONSE_TIMEOUT_S).values()
        acl = f"DESCRIBE_CONFIGS on the topic {self.name}"
        try:
            entries = wait_for_response(f"ask for the settings of {self.name}", future, acl)
        except AccessError:
            raise
        except EpochfenceError:
            if not future.done() or any(failed_with(future, code) for code in NO_RESPONSE_CODES):
                raise
            return {}
        return {name: entry.value for name, entry in entries.items() if name in _WATCHED_SETTINGS and entry.value}

    def check_if_due(self) -> bool:
        """Run `check_unchanged` every two seconds, and return whether it ran. The publishers save their state then."""
        if time.monotonic() < self._next_check_s:
            return False
        self.check_unchanged()
        self._next_check_s = time.monotonic() + _CHECK_INTERVAL_S
        return True

    def check_unchanged(self) -> None:
        """Raise ClusterError, so that the publisher starts over, if a topic was replaced or a setting has changed."""
        try:
            descriptions = fetch_topic_descriptions(self._admin, [self.source, self.name])
        except UsageError as error:
            message = f"{self.source} or {self.name} cannot be described: {error}"
            raise tag_not_found(get_missing(error), ClusterError(message)) from None
        if TopicIds(*(str(topic.topic_id) for topic in descriptions)) != self.described_ids:
            raise ClusterError(f"{self.source} or {self.name} was deleted and recreated")
        if self.config and self._fetch_config() != self.config:
            raise ClusterError(f"the settings of {self.name} have changed")

    def run_within_limit(self, publish: Callable[[], None]) -> None:
        """Call `publish` again with a lower `max_bytes` for as long as that may help with a refused batch."""
        while True:
            try:
                return publish()
            except BatchTooLargeError as error:
                config = self._fetch_config()
                if config != self.config:
                    self._adopt(config)
                    continue
                guess = min(error.size_bytes, self.max_bytes) // 2
                if MESSAGE_LIMIT in config or guess < _MIN_GUESS_BYTES:
                    raise
                self.max_bytes = guess
                log.warning("a batch was refused as too large", topic=self.name, new_limit_bytes=guess)
