"""Load what the log knows about a conversation, so that `rewind_position` can locate a chat history's end in it.

There are two ledgers (append-only lists). One has the calls and turn boundaries, and the other a fingerprint of each
completed turn's text. A request's `path` lists the model's tool calls that led to it, outermost first. It is empty if
the application made the call itself.
"""

from collections.abc import Iterable

from epochfence.agents.history.logged_turns import LoggedConversation, LoggedModelCall
from epochfence.agents.history.text_receipts import get_end_position
from epochfence.calls.runtime import CallRuntime
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, OutcomeReported, TurnMark
from epochfence.protocol.conventions.request_metadata import RequestView


async def fetch_logged_conversation(
    runtime: CallRuntime, agent: str, conversation: str, head: LedgerHead
) -> LoggedConversation:
    """`head` is the end of the ledger of calls."""
    call_log = runtime.log
    ledger = call_log.ledger(ledgers.conversation(conversation))
    fingerprint_ledger = call_log.ledger(ledgers.receipts(agent, conversation))
    fingerprints = [
        record.entry for record in await fingerprint_ledger.read_records(await fingerprint_ledger.fetch_head())
    ]
    calls = await runtime.calls_of(conversation)
    entries = await ledger.read_records(head)
    return LoggedConversation(
        calls=_collect_model_calls(entries, agent),
        fingerprints=[(get_end_position(fingerprint, head), fingerprint) for fingerprint in fingerprints],
        # Calls whose effect may exist, and which a model requested.
        live_effect_positions=[call.number for call in calls if call.may_stand and call.request.path],
        has_explicit_turn_ids=any(
            isinstance(record.entry, TurnMark) and record.entry.is_declared for record in entries
        ),
    )


def _collect_model_calls(entries: Iterable[LedgerRecord[ConversationEntry]], agent: str) -> list[LoggedModelCall]:
    """Return the calls made on behalf of a model. Replays add duplicate entries, so keep only the first."""
    calls: dict[tuple[str, str], LoggedModelCall] = {}
    for record in entries:
        entry = record.entry
        if not isinstance(entry, CallRequested | OutcomeReported) or entry.agent != agent or not entry.metadata:
            continue
        request = RequestView(entry.metadata)
        if request.path:
            model_call_id, tool_call_id, name = request.path[0]  # only the first is unique: models reuse ids
            call = LoggedModelCall(
                position=record.number,
                call_id=entry.call_id,
                model_call_id=model_call_id or entry.call_id,
                tool_call_key=(tool_call_id, name),
                turn_digest=request.turn_digest,
            )
            calls.setdefault((model_call_id, entry.call_id), call)
    return list(calls.values())
