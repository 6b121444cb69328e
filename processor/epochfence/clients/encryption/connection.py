"""A connection around any other: events go in plain, and decisions come out plain.

A ToolCall gets the key of the tenant in its arguments. An answer names no tenant, so it gets the key of its call, and
stays plain if that call is from before the keyring.

What cannot be decrypted, because its key is erased or lost, is passed on as it is (`conventions/encrypted.py`).
Otherwise one tenant would stop a reader for all.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any

from epochfence.clients.connections.interface import (
    Appended,
    Batch,
    BatchWithVoidTail,
    Connection,
    GroupReader,
    LogReader,
    Watch,
    as_log_reader,
    find_partition,
)
from epochfence.clients.encryption import records
from epochfence.clients.encryption.data_key import DataKey
from epochfence.clients.encryption.keyring import Keyring
from epochfence.clients.encryption.keys import Keys, RunBlocking
from epochfence.clients.round_trip import CallRefusedError
from epochfence.conventions.arguments import parse_tenant
from epochfence.conventions.encrypted import ANSWER_OVERHEAD_BYTES, is_encrypted, parse_header
from epochfence.errors import LogError, MissingKeyError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.events import NO_INCARNATION, Event, ToolCall
from epochfence.protocol.ledgers import LEDGER_PREFIX
from epochfence.protocol.records import CallRecord, call_digest
from epochfence.protocol.vocabulary import Reason
from epochfence.system.bounded_dict import BoundedDict
from epochfence.system.threads import run_in_thread
from epochfence.wire.call_names import is_undo

_MAX_REMEMBERED_CALLS = 20_000
_REUSE_S = 0.2
"""A call's watch and the compensator's stream get each decision at almost the same time. The second reuses it."""
_PLAIN = ""
"""Stands for the key id of a call from before the keyring."""


@asynccontextmanager
async def encrypting(
    log: Connection, keyring: Keyring, run_blocking: RunBlocking = run_in_thread
) -> "AsyncIterator[EncryptedConnection]":
    connection = EncryptedConnection(log, Keys(keyring, log, run_blocking))
    try:
        yield connection
    finally:
        owner_loop = getattr(log, "home", None)
        if owner_loop is None or owner_loop.is_current_process:  # not in a forked child
            await connection.keys.close()
            keyring.close()


class EncryptedConnection(LogReader):
    """The connection that `connect` opens if the setting `keyring` is given.

    Besides the errors of its log, any method may raise KeyringError, and `append` TenantErasedError.
    """

    def __init__(self, log: Connection, keys: Keys) -> None:
        self.stored_log = log
        """The connection beneath, which deals in ciphertext."""
        self.keys = keys
        self.encryption = self
        self.now_ms = log.now_ms
        self._reader = as_log_reader(log)
        self._key_ids = BoundedDict[tuple[str, int], str](_MAX_REMEMBERED_CALLS)  # by call_id and incarnation
        self._plain_digests = BoundedDict[str, bytes](_MAX_REMEMBERED_CALLS)  # of sent calls, by event_id
        self._just_decrypted: dict[tuple[int, int], CommittedDecision] = {}

    def __getattr__(self, name: str) -> Any:
        """What carries no bodies, such as `outage`, is the log's own."""
        return getattr(self.stored_log, name)

    @property
    def prefix(self) -> str:
        return self.stored_log.prefix

    @property
    def partition_count(self) -> int:
        return self.stored_log.partition_count

    @property
    def decisions_topic_id(self) -> str:
        return self.stored_log.decisions_topic_id

    @property
    def written(self) -> Mapping[tuple[str, int], int]:
        return self.stored_log.written

    # ---- writing -----------------------------------------------------------------------------------------------------

    async def append(self, event: Event) -> Appended:
        """Encrypt an event, write it, and wait for its acknowledgement."""
        return await self.stored_log.append(await self.encrypt(event) if records.needs_key(event) else event)

    async def encrypt(self, event: Event) -> Event:
        """Return the event as the log would store it."""
        if not records.needs_key(event):
            return event
        if isinstance(event, ToolCall):
            return await self._encrypt_call(event)
        key = await self.load_key_of_call(event.call_id, event.incarnation)
        return event if key is None else records.encrypt_answer(event, key)

    async def encrypt_for_producer(self, event: Event) -> Event:
        """Like `encrypt`, for an event that is sent otherwise. So a call's answer may come before the log has it."""
        stored = await self.encrypt(event)
        if isinstance(stored, ToolCall):
            self._remember_key(stored.call_id, NO_INCARNATION, stored.arguments)
        return stored

    async def _encrypt_call(self, call: ToolCall) -> ToolCall:
        if (size := records.measure_longest_label(call)) > records.MAX_LABEL_BYTES:
            why = f"the value of a label has {size} bytes: with a keyring, the limit is {records.MAX_LABEL_BYTES} bytes"
            raise CallRefusedError(call.call_id, Reason.MALFORMED, f"a value is out of range: {why}")
        tenant = parse_tenant(call.arguments)
        if not is_undo(call.call_id):
            key = await self.keys.load_for_new_call(tenant)
        elif (key := await self.keys.require_not_erased(tenant)).secret is None:
            raise MissingKeyError(f"the keyring {self.keys.keyring.name} lacks key {key.id}. Restore its newest backup")
        if not self.keys.hides_names:
            self._plain_digests[call.event_id] = call_digest(call.tool, call.arguments, call.idempotency_key)
        return records.encrypt_call(call, key)

    async def load_key_of_call(self, call_id: str, incarnation: int | None) -> DataKey | None:
        """Return None for a plain call, and the common key for one that the log does not have."""
        key_id = None
        if incarnation is not None and incarnation >= 0:
            key_id = self._key_ids.get((call_id, incarnation))
            if key_id is None and (call := await self._fetch_stored_call(call_id, incarnation)) is not None:
                key_id = self._remember_key(call_id, incarnation, call.arguments)
        if key_id is None and (key_id := self._key_ids.get((call_id, NO_INCARNATION))) is None:
            return await self.keys.load_common()
        return None if key_id == _PLAIN else await self.keys.load_by_id(key_id)

    async def _fetch_stored_call(self, call_id: str, incarnation: int) -> ToolCall | None:
        with suppress(LogError):
            call = await self.stored_log.tool_call(find_partition(self.stored_log, call_id), incarnation)
            return call if call.call_id == call_id else None
        return None

    def _remember_key(self, call_id: str, incarnation: int, arguments: bytes | None) -> str:
        header = parse_header(arguments)
        key_id = self._key_ids[call_id, incarnation] = _PLAIN if header is None else header.key_id
        return key_id

    async def max_body_bytes(self) -> int:
        """Fetch the size limit for a plain answer."""
        return max(await self._reader.max_body_bytes() - ANSWER_OVERHEAD_BYTES, 0)

    # ---- the fields of ledger entries --------------------------------------------------------------------------------

    def encrypt_fields(
        self, fields: dict[str, Any], names: Collection[str], ledger: str, key: DataKey | None
    ) -> dict[str, Any]:
        """Encrypt the named fields of a ledger's entry, unless `key` is None."""
        return fields if key is None else records.encrypt_fields(fields, names, ledger, key)

    async def decrypt_fields(self, fields: dict[str, Any], names: Collection[str], ledger: str) -> dict[str, Any]:
        """Decrypt the named fields of a ledger's entry."""
        return await self.keys.apply(partial(records.decrypt_fields, names, ledger), fields)

    # ---- reading -----------------------------------------------------------------------------------------------------

    async def decrypt(self, committed: CommittedDecision, *, may_be_old: bool = False) -> CommittedDecision:
        """Decrypt a stored decision. With `may_be_old`, any copy of its key serves."""
        decision, dispatch = committed.decision, committed.decision.dispatch
        if dispatch is not None and dispatch.arguments is not None:
            self._remember_key(decision.call_id, dispatch.incarnation, dispatch.arguments)
        if decision.reason is Reason.CONFLICT and await self._repeats_plain_call(committed):
            return committed._replace(decision=replace(decision, reason=Reason.DUPLICATE))
        if not records.has_ciphertext(decision):
            return committed
        position = committed.partition, committed.offset
        if (plain := self._just_decrypted.pop(position, None)) is not None:
            return plain
        plain = await self.keys.apply(records.decrypt_committed, committed, may_be_old=may_be_old)
        if not self._just_decrypted:
            asyncio.get_running_loop().call_later(_REUSE_S, self._just_decrypted.clear)
        self._just_decrypted[position] = plain
        return plain

    async def _repeats_plain_call(self, conflict: CommittedDecision) -> bool:
        """The processor compares bytes, so it takes our repeat of a call from before the keyring for another call."""
        decision = conflict.decision
        digest = self._plain_digests.get(decision.input.event_id)
        if digest is None or decision.incarnation is None:
            return False
        call = await self._fetch_stored_call(decision.call_id, decision.incarnation)
        if call is None or is_encrypted(call.arguments):
            return False
        return call_digest(call.tool, call.arguments, call.idempotency_key) == digest

    async def _decrypt_all(self, decisions: list[CommittedDecision]) -> list[CommittedDecision]:
        return [await self.decrypt(committed) for committed in decisions]

    async def decrypt_batch(self, batch: Batch) -> Batch:
        """Decrypt a batch of stored decisions."""
        plain = type(batch)(await self._decrypt_all(batch.decisions), batch.next_offsets, batch.caught_up)
        if isinstance(batch, BatchWithVoidTail) and isinstance(plain, BatchWithVoidTail):
            plain.scanned_to = batch.scanned_to
        return plain

    async def _decrypt_batches(self, batches: AsyncIterator[Batch]) -> AsyncIterator[Batch]:
        try:
            async for batch in batches:
                yield await self.decrypt_batch(batch)
        finally:
            if isinstance(batches, AsyncGenerator):
                await batches.aclose()

    def watch(self, call_id: str) -> Watch:
        """Watch the decisions about a call that are committed from now on."""
        watch = self.stored_log.watch(call_id)
        return watch if call_id.startswith(LEDGER_PREFIX) else _DecryptingWatch(watch, self)

    def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Stream committed decisions indefinitely from the offsets in `start`."""
        return self._decrypt_batches(self.stored_log.read(start))

    def read_about(self, start: Mapping[int, int], tool_prefix: str) -> AsyncIterator[Batch]:
        """Like `read`, but may omit decisions about tools whose names do not start with `tool_prefix`."""
        read_about = getattr(self.stored_log, "read_about", None)
        return self.read(start) if read_about is None else self._decrypt_batches(read_about(start, tool_prefix))

    def share(self, group: str, positions_of: Callable[[Sequence[int]], Mapping[int, int]]) -> GroupReader:
        """Join a consumer group, if the log is on Kafka."""
        return _DecryptingGroupReader(self.__getattr__("share")(group, positions_of), self)

    async def decision(self, partition: int, seq: int) -> CommittedDecision:
        """Fetch one decision by `seq`."""
        return await self.decrypt(await self.stored_log.decision(partition, seq))

    async def tool_call(self, partition: int, offset: int) -> ToolCall:
        """Fetch the ToolCall at `offset`."""
        return await self.keys.apply(records.decrypt_call, await self.stored_log.tool_call(partition, offset))

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """Return the call's decisions before `found`, oldest first. `enough` sees them still encrypted."""
        return await self._decrypt_all(await self._reader.decisions_before(found, enough))

    async def decisions_near(self, found: CommittedDecision, back: int) -> list[CommittedDecision]:
        """Prefetch the call's decisions among roughly `back` records before `found`."""
        return await self._decrypt_all(await self._reader.decisions_near(found, back))

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """Fast-forward to near the end of the log, returning only the decisions about unfinished calls."""
        return await self.decrypt_batch(await self._reader.skip_finished(start))

    async def open_work(self, start: Mapping[int, int], tool_prefix: str) -> Batch:
        """Like `skip_finished`, for the tools whose names start with `tool_prefix`."""
        return await self.decrypt_batch(await self._reader.open_work(start, tool_prefix))

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """Fetch the latest state of the calls that match `wanted`, which sees them still encrypted."""
        return [await self.keys.apply(records.decrypt_record, record) for record in await self._reader.calls(wanted)]

    # ---- queries without bodies, whose defaults in LogReader would hide the log's own --------------------------------

    async def committed_ends(self) -> Mapping[int, int]:
        """Fetch the offsets that a reader must reach to have seen every decision committed so far."""
        return await self._reader.committed_ends()

    async def is_last_decision(self, call_id: str, partition: int, seq: int) -> bool:
        """Whether no decision about the id has been committed after `seq`, or is awaited."""
        return await self._reader.is_last_decision(call_id, partition, seq)

    async def offsets_at(self, timestamp_ms: int) -> Mapping[int, int]:
        """Fetch start offsets for `read` that cover all decisions since `timestamp_ms`."""
        return await self._reader.offsets_at(timestamp_ms)

    async def archived_to(self) -> Mapping[int, int]:
        """Fetch the offsets below which decisions are archived."""
        return await self._reader.archived_to()

    async def retention_ms(self) -> int | None:
        """Fetch how long the processor retains closed calls."""
        return await self._reader.retention_ms()

    async def rules_version(self) -> int:
        """Fetch the version of the rules under which the log was last decided."""
        return await self._reader.rules_version()


class _DecryptingWatch:
    def __init__(self, watch: Watch, connection: EncryptedConnection) -> None:
        self._watch = watch
        self._connection = connection
        self._taken: list[CommittedDecision] = []
        """A decision stays here until it is decrypted, so that neither a cancellation nor an outage loses it."""
        self._has_decrypted = False

    def __enter__(self) -> "_DecryptingWatch":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._watch.__exit__(kind, error, at)

    @property
    def would_wait(self) -> bool:
        return not self._taken and getattr(self._watch, "would_wait", False)

    async def next(self) -> CommittedDecision:
        """Only the first ciphertext waits for the keyring, so that a poll sees a decision that ends the call."""
        while True:
            if not self._taken:
                self._taken.append(await self._watch.next())
            stored = self._taken[0]
            plain = await self._connection.decrypt(stored, may_be_old=self._has_decrypted)
            if self._taken and self._taken[0] is stored:  # otherwise a concurrent caller has got it
                self._taken.pop(0)
                self._has_decrypted |= plain is not stored
                return plain


class _DecryptingGroupReader:
    def __init__(self, reader: GroupReader, connection: EncryptedConnection) -> None:
        self._reader = reader
        self._connection = connection

    async def next(self) -> Batch:
        return await self._connection.decrypt_batch(await self._reader.next())

    async def seek_to_stored_offsets(self) -> None:
        await self._reader.seek_to_stored_offsets()

    async def close(self) -> None:
        await self._reader.close()
