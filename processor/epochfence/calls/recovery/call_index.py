"""Find an agent's calls for `fence.resolve` and `fence.in_doubt` without reading the log's whole table each time.

The first search reads the table. From then on, the decisions that every replica follows keep the index current. UUIDs
are indexed only from that search on, so a program that never searches does not compute them.
"""

import asyncio
from collections.abc import Container

from epochfence.clients.connections.interface import LogReader
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Action, Status
from epochfence.system.bounded_dict import BoundedDict
from epochfence.wire.call_names import derive_call_uuid, get_group_kind, is_undo

_MAX_UUIDS = 200_000
GIVEN_UP = (Status.COMPENSATING, Status.ESCALATED)
_TABLE_LAG_S = 1.5
"""On Kafka, the table of calls may lag the decisions by a second."""

_IdByUuid = BoundedDict[str, str | None]
"""The value is None if several calls have the UUID."""


class CallIndex:
    """`tools` are the agent's tools, by their names in the log. A call in the index may have ended or expired."""

    def __init__(self, tools: Container[str]) -> None:
        self._tools = tools
        self._given_up_ids: set[str] = set()
        self._id_by_uuid: _IdByUuid | None = None
        self._is_loaded = False
        self._loading = asyncio.Lock()
        self.is_in_use = False
        """Until a call is given up or searched for, the index needs no decisions."""

    def is_own(self, call_id: str, tool: str) -> bool:
        return tool in self._tools and not is_undo(call_id) and not get_group_kind(call_id, tool)

    def apply(self, decision: Decision) -> None:
        self.is_in_use = True
        if decision.status not in GIVEN_UP:
            self._given_up_ids.discard(decision.call_id)
        elif self.is_own(decision.call_id, decision.tool or ""):
            self._given_up_ids.add(decision.call_id)
        dispatch = decision.dispatch
        if self._id_by_uuid is None or dispatch is None or dispatch.action is not Action.CALL:
            return
        if self.is_own(decision.call_id, dispatch.tool):
            uuid = derive_call_uuid(dispatch.call_idempotency_key or dispatch.idempotency_key)
            _add(self._id_by_uuid, uuid, decision.call_id)

    async def list_given_up_ids(self, reader: LogReader) -> list[str]:
        await self._load(reader)
        return list(self._given_up_ids)

    async def find(self, reader: LogReader, uuid: str) -> str | None:
        """Return the id of the only call with this UUID. If the index lacks it, the table decides."""

        def has_uuid(record: CallRecord) -> bool:
            return self._is_own_record(record) and derive_call_uuid(record.effective_key) == uuid

        id_by_uuid = await self._load(reader)
        if call_id := id_by_uuid.get(uuid):
            return call_id
        await asyncio.sleep(_TABLE_LAG_S)
        records = await reader.calls(has_uuid)
        return records[0].call_id if len(records) == 1 else None

    async def _load(self, reader: LogReader) -> _IdByUuid:
        self.is_in_use = True
        stored = _IdByUuid(_MAX_UUIDS)

        def visit(record: CallRecord) -> bool:  # it may run in another thread
            if not self._is_own_record(record):
                return False
            _add(stored, derive_call_uuid(record.effective_key), record.call_id)
            return record.status in GIVEN_UP

        async with self._loading:
            if self._id_by_uuid is None:
                self._id_by_uuid = _IdByUuid(_MAX_UUIDS)
            if not self._is_loaded:
                self._given_up_ids.update([record.call_id for record in await reader.calls(visit)])
                for uuid, call_id in self._id_by_uuid.items():  # these are newer, and so are evicted last
                    _add(stored, uuid, call_id)
                self._id_by_uuid, self._is_loaded = stored, True
            return self._id_by_uuid

    def _is_own_record(self, record: CallRecord) -> bool:
        return record.incarnation is not None and self.is_own(record.call_id, record.tool)


def _add(id_by_uuid: _IdByUuid, uuid: str, call_id: str | None) -> None:
    id_by_uuid[uuid] = call_id if id_by_uuid.get(uuid, call_id) == call_id else None
