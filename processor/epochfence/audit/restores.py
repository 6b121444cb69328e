"""Tells an auditor that a log was restored. It verifies like any other, although its newest calls may be lost."""

from epochfence.audit.archive import LogSource
from epochfence.audit.export_source import ExportSource
from epochfence.log.restores import Restore, find_restores
from epochfence.log.topics import SCHEMAS


def read_restores(log: LogSource) -> list[Restore]:
    """Raises ClusterError or LogError."""
    history = log.schemas_history() if isinstance(log, ExportSource) else log.partition(0)
    topic = log.prefix + SCHEMAS
    return find_restores(history.read(topic, *history.bounds(topic)))
