"""A processor's retention replaces the log's, and expires older calls for good. So a default must not shorten it."""

from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import RETAIN_UNTIL_ARCHIVED_MS
from epochfence.settings import Settings


def require_stated_retention(settings: Settings, logged_ms: int) -> None:
    """`logged_ms` is the retention in a partition's last checkpoint. Raises UsageError."""
    if logged_ms > settings.retention_ms and "retention_ms" not in settings.model_fields_set:
        period = "until they are archived" if logged_ms == RETAIN_UNTIL_ARCHIVED_MS else f"for {logged_ms} ms"
        raise UsageError(
            f"this log keeps closed calls {period}, and the default of retention_ms would expire them after a day: "
            f"add `retention_ms = {logged_ms}` to epochfence.toml, or state a shorter time"
        )
