"""The settings that a client passes to the processor that it starts. A processor on Kafka reads them itself."""

import json
from typing import TYPE_CHECKING, NamedTuple

from epochfence.protocol.admission import UNTIL_ARCHIVED_MS, Parameters

if TYPE_CHECKING:  # a processor gets them as text, because the import of the settings would take a quarter of its start
    from epochfence.settings import Settings


class ProcessorOptions(NamedTuple):
    """The settings of the processor of a log in a file."""

    prefix: str
    parameters: Parameters
    watchdog_grace_ms: int | None
    """None without a watchdog."""
    metrics_address: str = ""
    """Empty unless the settings name one: the default address is for processors on Kafka."""

    @classmethod
    def of(cls, settings: "Settings") -> "ProcessorOptions":
        """The options from a program's settings. A file has its table on the disk, so its default memory is long."""
        retention_ms = settings.retention_ms if "retention_ms" in settings.model_fields_set else UNTIL_ARCHIVED_MS
        parameters = Parameters(retention_ms, settings.max_body_bytes, settings.rules_version)
        address = ""
        if "metrics_address" in settings.model_fields_set:
            address = settings.metrics_address
        return cls(
            settings.topic_prefix, parameters, settings.watchdog_grace_ms if settings.watchdog else None, address
        )

    def to_text(self) -> str:
        """The options as an argument of a process."""
        return json.dumps(self)

    @classmethod
    def of_text(cls, text: str) -> "ProcessorOptions":
        """The options from the text of `to_text`."""
        prefix, parameters, grace_ms, *more = json.loads(text)
        return cls(prefix, Parameters(*parameters), grace_ms, *more)
