"""Decide which readers of a log decrypt it.

Those that show calls to a person do, if the settings name a keyring. Those that copy calls elsewhere, such as
`publish`, `watch`, `backup` and `audit export`, never do, because an erasure would not reach the copy.
"""

from typing import TypeVar

from epochfence.audit.archive import LogSource
from epochfence.clients.encryption.key_reader import KeyReader
from epochfence.clients.encryption.records import GetKey, decrypt_decision, decrypt_event, get_no_key
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.settings import Settings

Source = TypeVar("Source", bound=LogSource)


def with_keys(log: Source, settings: Settings | None = None) -> Source:
    """Let summaries, timelines and searches of this log decrypt. Its raw records stay as they are stored."""
    vars(log)["key_reader"] = KeyReader(settings)
    return log


def get_key_reader(log: LogSource) -> GetKey:
    return getattr(log, "key_reader", get_no_key)


def count_key_changes(log: LogSource) -> int:
    reader = get_key_reader(log)
    return reader.count_changes() if isinstance(reader, KeyReader) else 0


def decrypt_pair(log: LogSource, decision: Decision, event: Event | None) -> tuple[Decision, Event | None]:
    """What cannot be read then shows as "(encrypted)" or "(erased)"."""
    get_key = get_key_reader(log)
    return decrypt_decision(decision, get_key), None if event is None else decrypt_event(event, get_key)
