"""The backend: an HTTP API that stores items. A fault hits the writes of the item "order", or the reads."""

import asyncio
from collections.abc import Mapping
from typing import Any, NamedTuple

WRITE_FAULTS = (
    "none",
    "connection_refused",
    "request_lost",
    "answer_lost",
    "answer_late",
    "lands_late",
    "503_for_3s",
    "504_after_write",
    "422",
    "429",
)
BASIC_FAULTS = ("none", "answer_lost", "answer_late", "503_for_3s", "422")
"""For a program whose flaw does not depend on the way in which a write fails."""
READ_FAULTS = (*BASIC_FAULTS, "read_404", "read_429", "read_timeout")

REFUSALS = ("connection_refused", "422")
IN_DOUBT_FAULTS = ("request_lost", "answer_lost", "answer_late", "lands_late", "503_for_3s", "504_after_write")
"""The client cannot tell whether its write has landed."""
AFTER_WRITE_FAULTS = ("answer_lost", "504_after_write", "read_404", "read_429", "read_timeout")
"""A tool that writes first fails before its deadline, and its write lands."""

LATE_S = 33
"""After the default `timeout`, and within `settle`."""
JOB_S = 4
CLIENT_TIMEOUT_S = 5


class Record(NamedTuple):
    key: str
    item: str


class Reply(NamedTuple):
    status: int
    body: dict[str, Any]

    @property
    def headers(self) -> dict[str, str]:
        return {"Retry-After": "2"} if self.status == 429 else {}


class Shop:
    """`POST /items` stores an item, and `POST /jobs` does so later. Both honour an `Idempotency-Key`."""

    def __init__(self, fault: str) -> None:
        self.records: list[Record] = []
        self._fault = fault
        self._has_struck = False
        self._loop = asyncio.get_running_loop()

    def items(self) -> list[str]:
        return sorted(record.item for record in self.records)

    def find(self, key: str) -> str | None:
        return next((record.item for record in self.records if record.key == key), None)

    def delete(self, key: str) -> None:
        self.records = [record for record in self.records if record.key != key]

    async def handle(self, method: str, path: str, headers: Mapping[str, str]) -> Reply:
        """Answer a request, or raise the socket's error."""
        await asyncio.sleep(0.01)
        _, collection, item = path.split("/")
        record = Record(headers["Reference"], item)
        if method == "GET":
            return await self._read(collection, record)
        deduplicates = "Idempotency-Key" in headers
        if item != "order":
            return self._accept(collection, record, deduplicates)
        return self._reject() or await self._write(collection, record, deduplicates)

    def _strikes_once(self, fault: str) -> bool:
        if self._fault != fault or self._has_struck:
            return False
        self._has_struck = True
        return True

    def _reject(self) -> Reply | None:
        if self._strikes_once("connection_refused"):
            raise ConnectionRefusedError
        if self._strikes_once("request_lost"):
            raise ConnectionResetError
        if self._strikes_once("429"):
            return Reply(429, {"error": "slow_down"})
        if self._fault == "503_for_3s" and self._loop.time() < 3:
            return Reply(503, {"error": "unavailable"})
        if self._fault == "422":
            return Reply(422, {"error": "sold_out"})
        return None

    async def _write(self, collection: str, record: Record, deduplicates: bool) -> Reply:
        if self._strikes_once("lands_late"):
            self._loop.call_later(LATE_S, self._accept, collection, record, deduplicates)
            await asyncio.sleep(CLIENT_TIMEOUT_S)
            raise TimeoutError
        if self._strikes_once("answer_late"):
            await asyncio.sleep(LATE_S)
        reply = self._accept(collection, record, deduplicates)
        if self._strikes_once("answer_lost"):
            raise ConnectionResetError
        if self._strikes_once("504_after_write"):
            return Reply(504, {"error": "gateway_timeout"})
        return reply

    def _accept(self, collection: str, record: Record, deduplicates: bool) -> Reply:
        if collection == "jobs":
            self._loop.call_later(JOB_S, self._store, record, deduplicates)
            return Reply(202, {"id": record.item})
        self._store(record, deduplicates)
        return Reply(201, {"id": record.item})

    def _store(self, record: Record, deduplicates: bool) -> None:
        if not (deduplicates and record in self.records):
            self.records.append(record)

    async def _read(self, collection: str, record: Record) -> Reply:
        if self._strikes_once("read_timeout"):
            await asyncio.sleep(CLIENT_TIMEOUT_S)
            raise TimeoutError
        if self._strikes_once("read_429"):
            return Reply(429, {"error": "slow_down"})
        is_stored = record in self.records
        if self._strikes_once("read_404") or (collection == "items" and not is_stored):
            return Reply(404, {"error": "not_found"})
        return Reply(200, {"id": record.item, "done": is_stored})
