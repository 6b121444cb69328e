"""ACL checks, schema registration, size limits and strings for the topics that `epochfence publish` writes."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager

from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError, ClusterError, UsageError
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES
from epochfence.log.kafka.acls_by_role import TOPIC, find_missing_acls, raise_for_missing_acls
from epochfence.log.topics import topic_name
from epochfence.logger import Logger
from epochfence.settings import Settings
from epochfence.wire.registry import Registry

log = Logger()

TRUNCATED_LENGTHS = (1_000, 64)
"""The texts of an oversized record are cut to the first of these lengths with which it fits."""
_DEFAULT_LIMIT_BYTES = 1_000_000  # assumed if this client may not read the topic's max.message.bytes
_FRAMING_BYTES = 4_096  # for the key and Kafka's batch framing
_REGISTER_TIMEOUT_MS = 60_000  # a registry's first write takes much longer than a lookup


def require_publisher_acls(admin: AdminClient, prefix: str, *, unused_topics: Iterable[str]) -> None:
    unused = {topic_name(prefix, name) for name in unused_topics}
    missing = find_missing_acls(admin, "publisher", prefix, (TOPIC,))
    required = [acl for acl in missing if acl.operation != "CREATE" and acl.name not in unused]
    raise_for_missing_acls("publisher", required)


def unfenced_error(acl: str) -> UsageError:
    """For an ACL that this process has never had. Unlike an AccessError, it is not retried."""
    return UsageError(
        f"missing ACL for the publisher role: {acl}. Without it, two publishers could write at once. "
        "`epochfence topics acls --role publisher` prints what it needs"
    )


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
    limit = min(max_message_bytes or _DEFAULT_LIMIT_BYTES, INPUT_MESSAGE_MAX_BYTES)
    return limit - min(_FRAMING_BYTES, limit // 4)


def replace_nul(text: str) -> str:
    """PostgreSQL refuses NUL in a string, which would halt a sink."""
    return text.replace("\0", "\N{SYMBOL FOR NULL}")
