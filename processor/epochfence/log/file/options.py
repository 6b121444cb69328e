"""The settings that a client passes on the command line when it starts the processor of a SQLite log."""

import json
from typing import TYPE_CHECKING, NamedTuple

from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import RETAIN_UNTIL_ARCHIVED_MS

# Importing Settings would take a quarter of the processor's startup time.
if TYPE_CHECKING:
    from epochfence.settings import Settings


class ProcessorOptions(NamedTuple):
    prefix: str
    parameters: Parameters
    watchdog_grace_ms: int | None
    """None disables the watchdog, which times out overdue calls."""
    metrics_address: str = ""
    """Empty unless set explicitly: the default address is reserved for Kafka processors."""

    @classmethod
    def from_settings(cls, settings: "Settings") -> "ProcessorOptions":
        """Build the options. Closed calls live on disk here, so by default they are retained until archived."""
        explicitly_set = settings.model_fields_set
        retention_ms = settings.retention_ms if "retention_ms" in explicitly_set else RETAIN_UNTIL_ARCHIVED_MS
        parameters = Parameters(retention_ms, settings.max_body_bytes, settings.rules_version)
        grace_ms = settings.watchdog_grace_ms if settings.watchdog else None
        address = settings.metrics_address if "metrics_address" in explicitly_set else ""
        return cls(settings.topic_prefix, parameters, grace_ms, address)

    def to_json(self) -> str:
        return json.dumps(self)

    @classmethod
    def from_json(cls, text: str) -> "ProcessorOptions":
        prefix, parameters, grace_ms, *optional_fields = json.loads(text)
        return cls(prefix, Parameters(*parameters), grace_ms, *optional_fields)
