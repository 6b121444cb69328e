"""ACL checks, schema registration, size limits and write errors for the topics that `epochfence publish` writes."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError, ClusterError, UsageError
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES
from epochfence.log.kafka.acls_by_role import TOPIC, find_missing_acls, raise_for_missing_acls
from epochfence.log.kafka.admin_requests import lost_topic_error, translate_kafka_error
from epochfence.log.kafka.errors import UNKNOWN_TOPIC_CODES
from epochfence.log.topics import topic_name
from epochfence.logger import Logger
from epochfence.settings import Settings
from epochfence.wire.registry import Registry

log = Logger()

_DEFAULT_LIMIT_BYTES = 1_000_000  # assumed if this client may not read the topic's max.message.bytes
_FRAMING_BYTES = 4_096  # for the key and Kafka's batch framing
_REGISTER_TIMEOUT_MS = 60_000  # a registry's first write takes much longer than a lookup


def require_publisher_acls(admin: AdminClient, prefix: str, *, unused_topics: Iterable[str]) -> None:
    unused = {topic_name(prefix, name) for name in unused_topics}
    missing = find_missing_acls(admin, "publisher", prefix, (TOPIC,))
    required = [acl for acl in missing if acl.operation not in ("CREATE", "DESCRIBE_CONFIGS")]
    raise_for_missing_acls("publisher", [acl for acl in required if acl.name not in unused])


@contextmanager
def access_error_as_outage() -> Iterator[None]:
    """Turn AccessError into a retryable ClusterError. The ACLs were present at startup, so they may come back."""
    try:
        yield
    except AccessError as error:
        raise ClusterError(str(error)) from None


def register_schema(settings: Settings, topic: str, schema_text: str, should_stop: Callable[[], bool]) -> int:
    """Register the schema of a topic's values, and return its id. Raises the errors of `Registry.register`."""
    url = settings.schema_registry_url
    assert url is not None
    with closing(Registry(url, should_stop, log.warning, timeout_ms=_REGISTER_TIMEOUT_MS)) as registry:
        return registry.register(f"{topic}-value", schema_text)


def get_max_record_bytes(max_message_bytes: int | None) -> int:
    return min(max_message_bytes or _DEFAULT_LIMIT_BYTES, INPUT_MESSAGE_MAX_BYTES) - _FRAMING_BYTES


def translate_write_error(topic: str, error: KafkaError) -> ClusterError | UsageError:
    if error.code() == KafkaError.MSG_SIZE_TOO_LARGE:
        return UsageError(f"{topic} refuses a record as too large: raise its max.message.bytes to 1048576")
    if error.code() in UNKNOWN_TOPIC_CODES:
        return lost_topic_error(topic, error.str())
    return translate_kafka_error(f"write to {topic}", error, f"WRITE on the topic {topic}")
