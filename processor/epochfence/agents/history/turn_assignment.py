"""Decide which of the calls that a model has missed belong to an earlier *turn* (a user message and the work on it).

Suppose the user asks for a hotel, and the log has a seat booking that the chat history lacks. The model must learn of
it, but not as the response to the new request. So `turn_reader` calls `assign_turns` before it reports such calls.

If the application supplies turn ids, those decide. Otherwise the message texts are compared with *fingerprints*: each
finished turn leaves one in the log, with digests of its messages and a *bookmark*, its position in the list of calls.

The history lacks the calls in `lost` and `lost_and_undone`, and shows those
in `ends` as still pending. The model will be told of the undos in `taken_back`.
"""

from collections.abc import Callable, Container

from epochfence.agents.history.text_turns import is_from_earlier_turn
from epochfence.agents.history.turn_log import TurnLog
from epochfence.calls.conversations import ConversationUpdates, LoggedCall
from epochfence.clients.ledgers import LedgerHead


async def assign_turns(
    changes: ConversationUpdates,
    turn_log: TurnLog,
    head: LedgerHead,
    start_bookmark: str | None,
    current_turn_call_ids: Container[str],
    *,
    has_bookmark: bool,
) -> list[LoggedCall]:
    """Return the calls of earlier turns. `changes` was read between `start_bookmark` and `head`.

    `has_bookmark` says that the history itself carried that bookmark. `current_turn_call_ids` skip the text comparison.
    """
    to_report = [*changes.lost, *changes.ends]
    with_turn_id = filter(turn_log.can_compare_ids, to_report)
    earlier = [logged for logged in with_turn_id if not turn_log.is_in_current_turn(logged)]
    if all(map(turn_log.can_compare_ids, [*to_report, *changes.lost_and_undone])):
        return earlier

    # This turn may repeat one that finished but was never saved. Its fingerprint would hide calls that the history
    # lacks.
    fingerprints = turn_log.fingerprints
    await fingerprints.supersede_unsaved_attempt(start_bookmark)
    last_turn_end = await fingerprints.fetch_last_turn_end(head)
    if not has_bookmark:  # a summary or an edited reply may still mention calls from finished turns
        add_undos_to_report(changes, lambda logged: logged.number <= last_turn_end)

    def is_earlier_by_text(logged: LoggedCall) -> bool:
        if turn_log.can_compare_ids(logged) or logged.call.call_id in current_turn_call_ids:
            return False
        return fingerprints.salted_digests is None or is_from_earlier_turn(
            logged.request,
            fingerprints.salted_digests,
            has_turn_ended=logged.number <= last_turn_end,
            has_older_bookmark=has_bookmark and logged in changes.lost,
        )

    earlier += filter(is_earlier_by_text, to_report)
    # Record the remaining lost calls as part of this turn, so that rolling it back includes them.
    await turn_log.assign_to_current_turn([logged.call.call_id for logged in changes.lost if logged not in earlier])
    return earlier


def add_undos_to_report(changes: ConversationUpdates, may_be_in_history: Callable[[LoggedCall], bool]) -> None:
    """Report a lost call's undo only if its success `may_be_in_history`, for example in a saved reply."""
    changes.taken_back += filter(may_be_in_history, changes.lost_and_undone)
    changes.lost_and_undone = [logged for logged in changes.lost_and_undone if not may_be_in_history(logged)]
