"""Store the items that epochfence adds to the model input of OpenAI Agents, and put them back in later requests.

An *addition* is a group of such items, for example a tool call that a crash had lost and its result. Edits to the input
last for one request only, so an agent without a session keeps its additions in a *ledger*, a list in epochfence's log.

Items have no stable ids, so an addition is placed by its `history_digest`, the hash of all input items before it:

    input [a, b, c] + addition([x], history_digest=hash([a, b])) -> [a, b, x, c]
"""

import hashlib
import json
from collections.abc import Sequence

from epochfence.agents.event_loop_bridge import Query, Value
from epochfence.agents.fence import Fence
from epochfence.agents.frameworks.openai_agents.missing import Item
from epochfence.agents.history.provider_messages import get_text
from epochfence.agents.restoring import Restored
from epochfence.calls import ledgers
from epochfence.calls.ledgers import HistoryAddition
from epochfence.clients.ledgers import EntryTooLargeError

_RETENTION_MS = 30 * 24 * 3600 * 1000
_ERROR_SUBJECT = "the conversation"  # what an error message names if the log is unavailable


class AdditionStore:
    """The stored additions of one conversation, shared by all processes."""

    def __init__(self, fence: Fence, conversation: str) -> None:
        self._loop_bridge = fence._bridge  # runs coroutines on the event loop that owns the log client
        self._conversation = conversation
        agent_prefix = fence.in_log("")
        self._ledger = fence._bridge.runtime.log.ledger(ledgers.history_additions(agent_prefix, conversation))

    async def load(self) -> list[HistoryAddition]:
        """Return the additions, oldest first."""
        return await self._run(self._read)

    async def discard(self, history_digest: str) -> None:
        """Write a tombstone for the additions at this digest, when a new turn starts with an old turn's input."""
        await self._append(HistoryAddition(history_digest, [], replaces=True))

    async def store(self, history_digest: str, items: list[Item], restored: Restored) -> list[Item]:
        """Store the items built from `restored`, and return them as stored: an oversized result becomes a summary."""
        try:
            await self._append(HistoryAddition(history_digest, items))
        except EntryTooLargeError:
            # Each result fit in the log on its own, so store them separately.
            return [await self._store_item(history_digest, item, restored) for item in items]
        return items

    async def _store_item(self, history_digest: str, item: Item, restored: Restored) -> Item:
        try:
            await self._append(HistoryAddition(history_digest, [item]))
        except EntryTooLargeError:
            calls = (*restored.in_place, *restored.calls)
            call = next((call for call in calls if call.tool_call_id == item.get("call_id")), None)
            if "output" not in item or call is None:
                raise
            item = {**item, "output": restored.left_out(call)}
            await self._append(HistoryAddition(history_digest, [item]))
        return item

    async def _append(self, addition: HistoryAddition) -> None:
        await self._run(lambda: self._ledger.append(addition, keep_ms=_RETENTION_MS))

    async def _run(self, query: Query[Value]) -> Value:
        return await self._loop_bridge.run(self._loop_bridge.in_conversation(self._conversation, query), _ERROR_SUBJECT)

    async def _read(self) -> list[HistoryAddition]:
        additions: list[HistoryAddition] = []
        for record in await self._ledger.read_records(await self._ledger.fetch_head()):
            if record.entry.replaces:
                additions = [older for older in additions if older.history_digest != record.entry.history_digest]
            if record.entry.items:
                additions.append(record.entry)
        return additions


def insert_additions(
    items: Sequence[Item], additions: Sequence[HistoryAddition], prefix_digests: Sequence[str] = ()
) -> list[Item]:
    """Insert each addition after its prefix, skipping items that the run already loaded from its session.

    Pass `prefix_digests` if `items` is only the end of the input, or belongs to a sub-agent.
    """
    index_by_digest = {digest: index for index, digest in enumerate(prefix_digests or hash_prefixes(items, salt=""))}
    items_by_index: dict[int, list[Item]] = {}
    for addition in additions:
        if (index := index_by_digest.get(addition.history_digest)) is not None:
            inserted = items_by_index.setdefault(index, [])
            inserted += [item for item in addition.items if item not in items[index:] and item not in inserted]
    merged = list(items)
    for index in sorted(items_by_index, reverse=True):
        merged[index:index] = items_by_index[index]
    return merged


def hash_prefixes(items: Sequence[Item], salt: str) -> list[str]:
    """Return the digest of `items[:n]` for each n from 0. Fields that a session store may drop are ignored.

    `salt` is a sub-agent's id, or "" for the main agent, so that neither gets the other's additions.
    """
    hasher = hashlib.sha256(salt.encode())
    digests = [hasher.hexdigest()[:32]]
    for item in items:
        hasher.update(json.dumps([item.get("role") or item.get("type"), item.get("call_id"), get_text(item)]).encode())
        hasher.update(str(item.get("arguments", "")).encode(errors="replace"))
        digests.append(hasher.hexdigest()[:32])
    return digests
