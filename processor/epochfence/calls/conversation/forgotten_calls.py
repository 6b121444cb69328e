"""Keep a call without a key from running again after the log has forgotten it.

A job books a seat on Friday and crashes. When it is resumed on Monday, the call has expired, so its id looks unused.
But the conversation's ledger lasts for 30 idle days, and still has the request. The result is lost, so the retry is
refused, unless the ledger also says that the call failed or was being undone. Keys have their own record, in
`keys/used_keys.py`.
"""

from collections.abc import Callable, Container, Iterable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.keys.identity import Identity
from epochfence.calls.rollback.reused_ids import RequestRecord, fetch_opened_ms
from epochfence.clients.call_ids import for_business_key
from epochfence.clients.ledgers import LedgerHead, to_stored_name
from epochfence.errors import ClusterError, LogError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import (
    CallFailed,
    CallRequested,
    CallRolledBack,
    ConversationEntry,
    InterimReported,
)
from epochfence.protocol.conventions.relations import TRANSACTION
from epochfence.protocol.ledgers import LEDGER_PREFIX
from epochfence.system.bounded_dict import BoundedDict

_DEFAULT_RETENTION_MS = 24 * 3600 * 1000
_MAX_CACHED_CONVERSATIONS = 10_000
_CHANGED = "changed"
"""Such ids look like those of keys. See `keys/changed_requests.py`."""

_Record = LedgerRecord[ConversationEntry]


def _is_tool_call_without_key(request: CallRequested) -> bool:
    is_changed_request = request.base_id.startswith(f"{ledgers.KEY_PREFIX}{_CHANGED}/")
    return is_changed_request or parse_call_kind(request.base_id) not in ("key", TRANSACTION)


def _is_related(request: CallRequested, identity: Identity) -> bool:
    """Whether the request was a run of this call, one with changed arguments, or another call of the same step."""
    if request.base_id == identity.first_id:
        return True
    if request.base_id.startswith(f"{for_business_key(_CHANGED, identity.first_id)}/"):
        return True
    return request.step == identity.step and request.base_id.rpartition("/")[0] == identity.first_id.rpartition("/")[0]


def find_standing_requests(records: Iterable[_Record], agent: str, lifetime_ms: int) -> list[RequestRecord]:
    """Return the first request of each call without a key whose effect may stand. `records` are oldest first.

    A call lasts for at least `lifetime_ms` after that request. A later entry with its id may be about a new call.
    """
    newest_by_id: dict[str, RequestRecord] = {}
    standing: dict[int, RequestRecord] = {}
    for record in records:
        entry = record.entry
        if entry.agent != agent or not isinstance(entry, CallRequested | CallFailed | CallRolledBack | InterimReported):
            continue
        first = newest_by_id.get(entry.call_id)
        if first is not None and record.at_ms - first.at_ms < lifetime_ms:
            is_not_done = isinstance(entry, InterimReported) and entry.says_not_done
            if is_not_done or isinstance(entry, CallFailed | CallRolledBack):  # an undo that fails is escalated
                standing.pop(first.number, None)
        elif isinstance(entry, CallRequested) and _is_tool_call_without_key(entry):
            newest_by_id[entry.call_id] = standing[record.number] = LedgerRecord(record.number, record.at_ms, entry)
    return list(standing.values())


class _Position(NamedTuple):
    number: int
    at_ms: int


@dataclass(slots=True)
class _RequestIndex:
    """Where a conversation first requested each call, as of its entry `count`."""

    count: int = 0
    first_by_id: dict[str, _Position] = field(default_factory=dict)


class ForgottenCalls:
    """Finds expired calls in the conversations of one agent. A young conversation is not read."""

    def __init__(self, call_log: CallLog, agent: str) -> None:
        self._call_log = call_log
        self._agent = agent
        self._indexes: BoundedDict[tuple[str, int | None], _RequestIndex] = BoundedDict(_MAX_CACHED_CONVERSATIONS)
        self._young_ledgers: dict[int, tuple[int, int]] = {}
        """By partition, a recent ledger's incarnation and creation time. One with a higher incarnation is younger."""

    @property
    def _lifetime_ms(self) -> int:
        """The retention may have been raised since a call expired."""
        return min(self._call_log.info.guaranteed_retention_ms, _DEFAULT_RETENTION_MS)

    async def record_failure(self, conversation: str, call_id: str) -> None:
        """Best effort: without the entry, a retry is refused unnecessarily once the call has expired."""
        if self._call_log.info.expires_by_time:
            with suppress(ClusterError):
                await self._call_log.ledger(ledgers.conversation(conversation)).append(CallFailed(call_id, self._agent))

    async def find_repeated(
        self, conversation: str, head: LedgerHead, identity: Identity, call_id: str
    ) -> CallRequested | None:
        """Return the call that `call_id`, a run of `identity`, may repeat because an earlier try has expired.

        That try may also have failed, and gone on to a rerun or a fallback which the log still has.
        """
        if not await self._may_have_forgotten(head):
            return None
        first_by_id = await self._index_first_requests(conversation, head)
        first = first_by_id.get(identity.first_id)
        if first is None or not await self._has_expired(identity.first_id, first.at_ms, head):
            return None
        for request in await self._read_standing(conversation, head, lambda entry: _is_related(entry, identity)):
            entry = request.entry
            if await self._has_expired(entry.call_id, request.at_ms, head):
                return entry
            is_follow_up = entry.call_id != call_id and first_by_id[entry.base_id].number >= first.number
            if is_follow_up and await self._call_log.may_have_effect(entry.call_id):
                return entry
        return None

    async def find_among(self, conversation: str, head: LedgerHead, call_ids: Container[str]) -> CallRequested | None:
        """Return the first of these calls that has expired, although its effect may stand."""
        if await self._may_have_forgotten(head):
            for request in await self._read_standing(conversation, head, lambda entry: entry.call_id in call_ids):
                if await self._has_expired(request.entry.call_id, request.at_ms, head):
                    return request.entry
        return None

    async def _has_expired(self, call_id: str, requested_ms: int, head: LedgerHead) -> bool:
        """Whether the call that was requested then is gone. A newer one may have its id."""
        if head.now_ms - requested_ms < self._lifetime_ms:
            return False
        opened_ms = await fetch_opened_ms(self._call_log, call_id)
        return opened_ms is None or opened_ms - requested_ms > self._lifetime_ms // 2  # half, for a sender's clock

    async def _read_standing(
        self, conversation: str, head: LedgerHead, predicate: Callable[[CallRequested], bool]
    ) -> list[RequestRecord]:
        standing = find_standing_requests(await self._read_records(conversation, head), self._agent, self._lifetime_ms)
        return [request for request in standing if predicate(request.entry)]

    async def _index_first_requests(self, conversation: str, head: LedgerHead) -> dict[str, _Position]:
        key = head.name, head.incarnation
        index = self._indexes[key] = self._indexes.get(key, _RequestIndex())
        for record in await self._read_records(conversation, head, after=index.count):
            if isinstance(record.entry, CallRequested):
                index.first_by_id.setdefault(record.entry.base_id, _Position(record.number, record.at_ms))
        index.count = max(index.count, head.count)
        return index.first_by_id

    async def _may_have_forgotten(self, head: LedgerHead) -> bool:
        if not self._call_log.info.expires_by_time or head.incarnation is None:
            return False
        if (head.name, head.incarnation) in self._indexes:
            return True
        young_since_ms = head.now_ms - self._lifetime_ms // 2
        incarnation, created_ms = self._young_ledgers.get(head.partition, (0, 0))
        if head.incarnation >= incarnation and created_ms > young_since_ms:
            return False
        created_ms = await self._fetch_created_ms(head, head.incarnation)
        if created_ms > young_since_ms:
            self._young_ledgers[head.partition] = head.incarnation, created_ms
        return created_ms <= young_since_ms

    async def _fetch_created_ms(self, head: LedgerHead, incarnation: int) -> int:
        if head.accepted and head.count == 1:
            return head.now_ms
        try:
            first = await self._call_log.fetch_tool_call(LEDGER_PREFIX + to_stored_name(head.name), incarnation)
        except LogError:  # so old that the event is deleted
            return 0
        return first.occurred_at_ms

    async def _read_records(self, conversation: str, head: LedgerHead, after: int = 0) -> list[_Record]:
        """Return the records after position `after` that the topic still has, oldest first."""
        records: list[_Record] = []
        newest_first: Any = self._call_log.ledger(ledgers.conversation(conversation)).iter_newest_first(head)
        with suppress(LogError):
            async with aclosing(newest_first):
                async for record in newest_first:
                    if record.number <= after:
                        break
                    records.append(record)
        return records[::-1]
