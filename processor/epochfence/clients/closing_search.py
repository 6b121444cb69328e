"""Search the log for how a committed call was closed.

Only the closing decision records who closed the call, and whether its effect was undone or *kept* (deliberately left in
place). Callers have a later decision, such as the response to a state query, and search backward from it.
"""

from contextlib import suppress

from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import as_log_reader
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.resolutions import Closer, parse_resolution
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType
from epochfence.stories.progress import ends_call


async def find_last_transition(connection: Connection, later: CommittedDecision) -> Decision | None:
    """Return the last decision before `later` that closed its committed call or started a new epoch.

    Returns None if that decision cannot be found any more. Raises ClusterError if a retry may succeed.
    """
    state = later.decision
    assert state.commit_seq is not None, "the call is committed"
    if state.live_epoch == state.committed_epoch:
        with suppress(LogError):
            return (await connection.decision(later.partition, state.commit_seq)).decision
        return None
    # The undo of a late effect, or an operator, started another epoch after the commit. Only a search can find it. On a
    # busy log the search times out every time, so its errors are not worth a retry.
    with suppress(EpochfenceError):
        earlier = await as_log_reader(connection).decisions_before(later, lambda _: False)  # never stop early
        for committed in reversed(earlier):
            if committed.decision.dispatch is not None or ends_call(committed.decision):
                return committed.decision
    return None


async def may_be_kept_by_operator(connection: Connection, later: CommittedDecision) -> bool:
    """Return True if an operator kept the call's effect before `later`, or if that cannot be determined."""
    if later.decision.commit_seq is None:
        return False
    transition = await find_last_transition(connection, later)
    if transition is None:
        return True
    if transition.event is not EventType.COMPENSATION:
        return False
    closing = parse_resolution(transition)
    return closing.is_effect_kept and closing.closed_by is Closer.PERSON
