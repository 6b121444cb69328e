"""Check the keyring against the log's recent calls, or against all. This writes nothing, and decrypts nothing."""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field

from epochfence.audit.archive import LogSource
from epochfence.audit.live_sources import open_source_log
from epochfence.clients.encryption.data_key import KeyState
from epochfence.clients.encryption.key_ledger import KeyEntry
from epochfence.clients.encryption.keyring import Keyring, StoredKey
from epochfence.clients.encryption.opening import open_keyring
from epochfence.clients.encryption.plain_writers import COMMON_KEY_LEDGER_ID
from epochfence.clients.encryption.records import needs_key
from epochfence.conventions.encrypted import parse_header
from epochfence.errors import KeyringError, MissingKeyError
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, Severity
from epochfence.protocol.events import ToolCall
from epochfence.protocol.ledgers import is_ledger_request
from epochfence.settings import Settings
from epochfence.text.formatting import pluralize, printable
from epochfence.wire.codec import build_event_decoders

_RECENT_OFFSETS = 5_000  # of each partition
_MAX_NAMES = 5


@dataclass
class _Usage:
    """What the log's ToolCalls show."""

    key_ids: set[str] = field(default_factory=set)
    erased_key_ids: set[str] = field(default_factory=set)
    encrypted_since_ms: int | None = None
    plain_calls: list[tuple[int, str]] = field(default_factory=list)
    """The time and the sender of each."""

    def add(self, call: ToolCall, at_ms: int) -> None:
        key_id = None
        if is_ledger_request(call):
            if call.call_id.startswith(COMMON_KEY_LEDGER_ID) and call.arguments is not None:
                with suppress(KeyringError):
                    entry = KeyEntry.from_body(call.arguments)
                    self.erased_key_ids |= {entry.key} if entry.state is KeyState.ERASED else set()
        elif (header := parse_header(call.arguments)) is not None:
            key_id = header.key_id
        elif needs_key(call):
            self.plain_calls.append((at_ms, call.source))
        if key_id is not None:
            self.key_ids.add(key_id)
            self.encrypted_since_ms = min(at_ms, self.encrypted_since_ms or at_ms)


def check_keyring(settings: Settings, address: str, *, whole_log: bool) -> Iterator[Diagnosis]:
    if settings.keyring is None:
        return
    usage = _read_usage(open_source_log(settings, address), whole_log=whole_log)
    with closing(open_keyring(settings.keyring, settings.key_wrapper)) as keyring:
        try:
            problems = list(_compare(keyring, usage))
        except KeyringError as error:
            is_unused = isinstance(error, MissingKeyError) and not usage.key_ids
            advice = "The first call of a new log creates it" if is_unused else "No new call can start"
            problems = [(Severity.NOTE if is_unused else Severity.CRITICAL, f"{error}. {advice}")]
    for severity, message in [*problems, *_find_plain_calls(usage)]:
        yield Diagnosis(severity, DiagnosisKind.KEYRING, "keyring", printable(message))


def _read_usage(log: LogSource, *, whole_log: bool) -> _Usage:
    usage = _Usage()
    topic, decode = log.facts.input_topics[0], build_event_decoders(log.lookup)[0]
    for partition in log.partitions:
        history = log.partition(partition)
        start, end = history.bounds(topic)
        for record in history.read(topic, start if whole_log else max(start, end - _RECENT_OFFSETS), end):
            if isinstance(call := decode(record.key, record.value), ToolCall):
                usage.add(call, record.timestamp_ms)
    return usage


def _compare(keyring: Keyring, usage: _Usage) -> Iterator[tuple[Severity, str]]:
    keys = keyring.list_keys()
    living = [key for key in keys if key.secret is not None]
    if wrapped := next((key for key in living if key.is_wrapped), None):
        keyring.read_secret(wrapped)  # raises unless the master key works
    if missing := usage.key_ids - usage.erased_key_ids - {key.id for key in keys}:
        advice = "It is another keyring, or an older copy: check the setting, or restore its newest backup"
        yield Severity.CRITICAL, f"it lacks {pluralize(len(missing), 'key')} of this log's calls. {advice}"
    if revived := [key for key in living if key.id in usage.erased_key_ids]:
        advice = "run `epochfence erase --tenant NAME --apply` again"
        yield Severity.CRITICAL, f"it still has the key of {_name(revived)}, which the log records as erased: {advice}"
    if closing_keys := [key for key in living if key.state is KeyState.CLOSING and key not in revived]:
        advice = "complete it with `epochfence erase --tenant NAME --apply`, or add --cancel instead"
        yield Severity.WARNING, f"the erasure of {_name(closing_keys)} has begun, and refuses new calls: {advice}"
    if keyring.wrapper is not None and (unwrapped := sum(not key.is_wrapped for key in living)):
        yield Severity.WARNING, f"no master key wraps {pluralize(unwrapped, 'key')}: run `epochfence keyring rewrap`"


def _find_plain_calls(usage: _Usage) -> Iterator[tuple[Severity, str]]:
    since_ms = usage.encrypted_since_ms
    senders = Counter(source for at_ms, source in usage.plain_calls if since_ms is not None and at_ms > since_ms)
    if senders:
        names = ", ".join(f"{source!r:.60}" for source, _ in senders.most_common(_MAX_NAMES))
        count = pluralize(senders.total(), "plain call")
        yield (
            Severity.WARNING,
            f"the encrypted log has got {count}, which no erasure reaches. Give a keyring to {names}",
        )


def _name(keys: list[StoredKey]) -> str:
    more = f" and {len(keys) - _MAX_NAMES:,} more" if len(keys) > _MAX_NAMES else ""
    return ", ".join(f"{key.tenant!r:.60}" for key in keys[:_MAX_NAMES]) + more
