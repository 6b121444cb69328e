"""Keep a retry from repeating what the log has forgotten.

A job books a seat on Friday and crashes. When it is resumed on Monday, the call has expired, so its id looks unused.
But the conversation's ledger lasts for 30 idle days, and still has the request. The result is lost, so the retry is
refused, unless nothing of the earlier try may stand (`standing_requests.py`). A key refuses its own repeat, in
`keys/used_keys.py`.
"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.conversation.standing_requests import Relation, find_standing_requests, has_key, list_relatives
from epochfence.calls.keys.identity import Identity
from epochfence.calls.keys.used_keys import fetch_key_use
from epochfence.calls.ledgers import CallFailed, CallRequested, ConversationEntry
from epochfence.calls.rollback.ranges import RequestRecord, fetch_opened_ms
from epochfence.clients.ledgers import LedgerHead, to_stored_name
from epochfence.errors import ClusterError, LateRetryError, LogError
from epochfence.protocol.ledgers import LEDGER_PREFIX
from epochfence.protocol.vocabulary import DEFAULT_RETENTION_MS
from epochfence.system.bounded_dict import BoundedDict

_MAX_CACHED_CONVERSATIONS = 10_000

_Record = LedgerRecord[ConversationEntry]


def build_late_retry_error(earlier: CallRequested) -> LateRetryError:
    """It is for the program and not for a model, which could only ask again."""
    return LateRetryError(
        f"this retry comes too late: the log has forgotten the results of its earlier try, whose call of "
        f"{earlier.tool} ({earlier.call_id}) may stand. Check the backend, and make what is missing in a new step, "
        "transaction or `turn`. For such late retries, raise retention_ms"
    )


@dataclass(slots=True)
class _RequestIndex:
    """When each step of a conversation first requested each call, as of its entry `count`."""

    count: int = 0
    first_ms_by_call: dict[tuple[str, str], int] = field(default_factory=dict)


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
        return min(self._call_log.info.guaranteed_retention_ms, DEFAULT_RETENTION_MS)

    async def record_failure(self, conversation: str, call_id: str) -> None:
        """Best effort: without the entry, a retry is refused unnecessarily once the call has expired."""
        if self._call_log.info.expires_by_time:
            with suppress(ClusterError):
                await self._call_log.ledger(ledgers.conversation(conversation)).append(CallFailed(call_id, self._agent))

    async def find_repeated(
        self, conversation: str, head: LedgerHead, identity: Identity, call_id: str
    ) -> CallRequested | None:
        """Return a call that may stand, if `call_id` is a run of an `identity` whose earlier try has expired."""
        if not await self._may_have_forgotten(head):
            return None
        first_ms = await self._find_first_request_ms(conversation, head, identity)
        if first_ms is None or not await self._has_expired(identity.first_id, first_ms, head):
            return None
        records = await self._read_records(conversation, head)
        standing = find_standing_requests(records, self._agent, self._lifetime_ms)
        for request, relation in list_relatives(records, standing, identity.step, identity.first_id, call_id):
            if await self._may_stand(request, relation, head):
                return request.entry
        return None

    async def _may_stand(self, request: RequestRecord, relation: Relation, head: LedgerHead) -> bool:
        call_id = request.entry.call_id
        if has_key(request.entry):  # its own record knows whether it has failed or was freed
            key_use = await fetch_key_use(self._call_log, call_id)
            if key_use is None or key_use.incarnation is None:
                return False
        if await self._has_expired(call_id, request.at_ms, head):
            return True
        return relation is Relation.FOLLOW_UP and bool(await self._call_log.may_have_effect(call_id))

    async def find_among(self, conversation: str, head: LedgerHead, call_ids: Collection[str]) -> list[CallRequested]:
        """Return those of the calls that have expired and no key, although their effects may stand."""
        if not call_ids or not await self._may_have_forgotten(head):
            return []
        standing = find_standing_requests(await self._read_records(conversation, head), self._agent, self._lifetime_ms)
        suspects = [one for one in standing if one.entry.call_id in call_ids and not has_key(one.entry)]
        return [one.entry for one in suspects if await self._has_expired(one.entry.call_id, one.at_ms, head)]

    async def _has_expired(self, call_id: str, requested_ms: int, head: LedgerHead) -> bool:
        """Whether the call that was requested then is gone. A newer one may have its id."""
        if head.now_ms - requested_ms < self._lifetime_ms:
            return False
        opened_ms = await fetch_opened_ms(self._call_log, call_id)
        return opened_ms is None or opened_ms - requested_ms > self._lifetime_ms // 2  # half, for a sender's clock

    async def _find_first_request_ms(self, conversation: str, head: LedgerHead, identity: Identity) -> int | None:
        key = head.name, head.incarnation
        index = self._indexes[key] = self._indexes.get(key, _RequestIndex())
        for record in await self._read_records(conversation, head, after=index.count):
            if isinstance(entry := record.entry, CallRequested):
                index.first_ms_by_call.setdefault((entry.step or "", entry.base_id), record.at_ms)
        index.count = max(index.count, head.count)
        return index.first_ms_by_call.get((identity.step, identity.first_id))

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
        return await self._call_log.ledger(ledgers.conversation(conversation)).read_records(head, after)
