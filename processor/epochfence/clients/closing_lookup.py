"""Finds out how a committed call was closed. A later decision does not say who closed it, or whether it was kept."""

from contextlib import suppress

from epochfence.call_view.progress import ends_call
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import reader_of
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.closings import Closer, closing_of
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType


async def find_last_step(connection: Connection, later: CommittedDecision) -> Decision | None:
    """The last decision before `later` that has closed its committed call or raised its epoch.

    None if the log cannot tell any more. Raises ClusterError if another try may tell.
    """
    call = later.decision
    assert call.commit_seq is not None, "the call is committed"
    if call.live_epoch == call.committed_epoch:
        with suppress(LogError):
            return (await connection.decision(later.partition, call.commit_seq)).decision
        return None
    # A clean-up has followed the commit. Only a search finds it, and on a busy log that search times out every time.
    with suppress(EpochfenceError):
        earlier = await reader_of(connection).decisions_before(later, lambda _: False)
        for found in reversed(earlier):
            if found.decision.dispatch is not None or ends_call(found.decision):
                return found.decision
    return None


async def may_be_kept_by_operator(connection: Connection, later: CommittedDecision) -> bool:
    """Whether an operator has kept the call before `later`, or the log cannot tell. Raises as `find_last_step`."""
    if later.decision.commit_seq is None:
        return False
    step = await find_last_step(connection, later)
    if step is None:
        return True
    if step.event is not EventType.COMPENSATION:
        return False
    closing = closing_of(step)
    return closing.effect_stays and closing.by is Closer.PERSON
