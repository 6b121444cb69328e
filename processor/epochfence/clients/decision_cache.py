"""Cache the processor's decisions about one call, and fetch missing ones from the log on demand.

A client receives only the decisions written after it subscribed, say the call's 4th and 5th. Some details, such as why
the call was aborted, are only in earlier ones. Searching the log for those is slow, so it stops as early as possible.
A decision's `dispatch`, if any, is an order to run the tool or its undo.
"""

from collections.abc import Callable
from dataclasses import replace
from itertools import count, takewhile

from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import as_log_reader
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.vocabulary import Action, Outcome
from epochfence.stories.call_view import CallView
from epochfence.system.asyncio_compat import timeout

log = Logger()

_MAX_CACHED_DECISIONS = 1_000
_SMALL_BODIES_BYTES = 1_000
"""Below this size, stripping a cached decision's bodies is not worth the copy."""
SEARCH_TIMEOUT_S = 5.0


class DecisionCache:
    """With `with_reason=False`, `find_abort_reason` uses only the cache, and never searches the log."""

    def __init__(self, connection: Connection, call_id: str, *, with_reason: bool) -> None:
        self._connection = connection
        self._call_id = call_id
        self._with_reason = with_reason
        self.search_timeout_s = SEARCH_TIMEOUT_S
        self.newest: CommittedDecision | None = None
        self._by_call_seq: dict[int, CommittedDecision] = {}
        """`call_seq` numbers this call's decisions from 1, whereas `seq` numbers those of the whole partition."""

    def append(self, record: CommittedDecision) -> None:
        if self.newest is not None and self.newest.decision.incarnation != record.decision.incarnation:
            # The call has expired, and a new call (another incarnation) has reused its id.
            self._by_call_seq.clear()
        self.newest = record
        self._store(record)

    def _store(self, record: CommittedDecision) -> None:
        """A completed undo (outcome OK) is exempt from the limit, because the call's final outcome depends on it."""
        if len(self._by_call_seq) < _MAX_CACHED_DECISIONS or record.decision.outcome is Outcome.OK:
            self._by_call_seq[record.decision.call_seq] = _strip_large_bodies(record)

    def build_view(self, last: CommittedDecision, *extra: CommittedDecision) -> CallView:
        """Summarize the cached decisions and `extra`, up to and including `last`."""
        by_seq = {record.decision.seq: record.decision for record in (*self._by_call_seq.values(), *extra, last)}
        return CallView.of(self._call_id, (by_seq[seq] for seq in sorted(by_seq) if seq <= last.decision.seq))

    async def find_abort_reason(self) -> str:
        if self._with_reason:
            history = await self.fetch_history_or_cached(dispatches_undo)
        else:
            history = self._get_cached_prefix()
        view = CallView.of(self._call_id, (record.decision for record in history))
        return view.given_up_why or "unknown"

    async def fetch_history_or_cached(self, stop_at: Callable[[CommittedDecision], bool]) -> list[CommittedDecision]:
        try:
            return await self.fetch_history(stop_at, self.search_timeout_s)
        except (EpochfenceError, TimeoutError) as error:
            reason = str(error) or "it took too long"
            log.warning("a call's first decisions cannot be read", call_id=self._call_id, why=reason)
            return self._get_cached_prefix()

    async def fetch_history(
        self, stop_at: Callable[[CommittedDecision], bool], timeout_s: float | None = None
    ) -> list[CommittedDecision]:
        """Cache and return the call's decisions from the first to the newest, or at least to a match of `stop_at`.

        The list may be shorter if the connection cannot search. Raises TimeoutError, ClusterError or LogError.
        """
        cached = self._get_cached_prefix()
        if self.newest is None or len(cached) >= self.newest.decision.call_seq or any(map(stop_at, cached)):
            return cached
        async with timeout(timeout_s):
            before = await as_log_reader(self._connection).decisions_before(self.newest, stop_at)
        for record in before:
            self._store(record)
        return self._get_cached_prefix()

    def _get_cached_prefix(self) -> list[CommittedDecision]:
        """Return the cached decisions from call_seq 1 up to the first gap."""
        return [self._by_call_seq[call_seq] for call_seq in takewhile(self._by_call_seq.__contains__, count(1))]


def _strip_large_bodies(record: CommittedDecision) -> CommittedDecision:
    """Save memory: every dispatch repeats the first one's arguments, and an undo may be retried for days."""
    dispatch = record.decision.dispatch
    if dispatch is None or record.decision.call_seq == 1:
        return record
    if len(dispatch.arguments or b"") + len(dispatch.evidence or b"") < _SMALL_BODIES_BYTES:
        return record
    decision = replace(record.decision, dispatch=replace(dispatch, arguments=None, evidence=None))
    return record._replace(decision=decision)


def dispatches_undo(record: CommittedDecision) -> bool:
    return record.decision.dispatch is not None and record.decision.dispatch.action is Action.COMPENSATE
