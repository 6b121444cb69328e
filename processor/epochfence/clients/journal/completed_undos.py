"""Async access to the journal in which a compensator records its successful undos and its read offsets.

An entry lets a restarted compensator report a success again instead of repeating the undo. It holds the undo function's
return value, which may contain personal data. That payload is therefore erased once the processor has accepted the
report, while the entry itself stays until it expires.
"""

from collections.abc import Mapping, Sequence

from epochfence.clients.journal.batch_writer import BatchWriter
from epochfence.clients.journal.interfaces import CompensatorJournal, Done, DoneJournal, SupportsErase
from epochfence.clients.misuse import require_attribute
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Verdict
from epochfence.system.threads import run_in_thread

JOURNAL_RETENTION_MS = 30 * 24 * 3600 * 1000
"""How long completed undos stay in the journal. If a call is still unsettled then, its undo may run again."""
_PRUNE_INTERVAL_MS = 3600 * 1000
_ACCEPTED_VERDICTS = (Verdict.COMMIT, Verdict.SETTLE)


class CompletedUndos:
    """Runs the blocking journal in threads, and batches concurrent reads and writes. A `Done` is one entry."""

    def __init__(self, journal: DoneJournal) -> None:
        self._journal = journal
        self._reads: BatchWriter[str, Done | None] = BatchWriter(journal.done)  # it can batch any function
        self._writes: BatchWriter[tuple[Done, int], Done] = BatchWriter(self._write_batch)
        self._unaccepted_key_by_execution: dict[str, str] = {}
        self._keys_to_erase: list[str] = []
        self._pruned_at_ms = 0

    @classmethod
    async def open(cls, storage: CompensatorJournal, topic_id: str, owner: str) -> "CompletedUndos":
        """All compensators of a topic share the entries, but each `owner` has its own offsets."""
        require_attribute(storage, "done_keys", "journal", "FileJournal(path) or SqlJournal(engine)")
        return cls(await run_in_thread(storage.done_keys, topic_id, owner))

    async def close(self) -> None:
        await self._reads.close()
        await self._writes.close()

    async def load_positions(self) -> dict[int, int]:
        return await run_in_thread(self._journal.positions)

    async def save_positions(self, positions: Mapping[int, int]) -> None:
        await run_in_thread(self._journal.move, positions)

    async def find(self, idempotency_key: str) -> Done | None:
        entry = await self._reads.submit(idempotency_key)
        if entry is not None:
            self._erase_payload_once_accepted(entry)
        return entry

    async def record(self, idempotency_key: str, execution_id: str, payload: bytes | None, now_ms: int) -> Done:
        """Return the stored entry, which is another compensator's if that one recorded the key first."""
        entry = await self._writes.submit((Done(idempotency_key, execution_id, payload), now_ms))
        self._erase_payload_once_accepted(entry)
        return entry

    def _write_batch(self, timestamped_entries: Sequence[tuple[Done, int]]) -> list[Done]:
        _, last_ms = timestamped_entries[-1]
        return self._journal.finish([entry for entry, _ in timestamped_entries], last_ms)

    def _erase_payload_once_accepted(self, entry: Done) -> None:
        if entry.payload:
            self._unaccepted_key_by_execution[entry.execution_id] = entry.key

    def queue_erasure_if_accepted(self, decision: Decision) -> None:
        if decision.verdict in _ACCEPTED_VERDICTS:
            key = self._unaccepted_key_by_execution.pop(decision.execution_id or "", None)
            if key:
                self._keys_to_erase.append(key)

    async def clean_up(self, now_ms: int) -> None:
        keys = list(self._keys_to_erase)  # the reader may append more while these are erased
        if keys and isinstance(self._journal, SupportsErase):
            await run_in_thread(self._journal.erase, keys)
        del self._keys_to_erase[: len(keys)]
        if now_ms - self._pruned_at_ms > _PRUNE_INTERVAL_MS:
            self._pruned_at_ms = now_ms
            await run_in_thread(self._journal.forget, now_ms - JOURNAL_RETENTION_MS)
