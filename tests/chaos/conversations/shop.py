"""A shop that knows nothing of keys, fences or calls. A row is a list of items, and each item has a ticket.

A connection carries one request, a line of JSON: `read` a row, `add` an item to it, or `put` a whole row. Adding twice
adds two items. Writes are slow, fail, and get lost. Two requests are for tools that finish their calls: an `add` with
`once` gives the ticket that its row has already, and `search` shows a row only after a delay. `confirm` is a
second request of a tool, and writes nothing. It and `add` may be refused, which the client raises as a 422 of httpx.

The fence's promise is about requests that land in time. A request names that time as `by_s`, and the shop drops a
later one, so that a busy machine does not break the promise.
"""

import asyncio
import json
import random
import time
from collections import Counter, defaultdict
from contextlib import suppress

from tests.support.logs.http_errors import raise_status

_REFUSED = "refused"

# The shares of the fates, in percent.
FATES = {
    "add": {
        "quick": 59,
        "refused": 4,
        "refused late": 3,
        "slow": 10,
        "fails": 4,
        "request lost": 3,
        "answer lost": 7,
        "lands after an error": 10,
    },
    "put": {"quick": 66, "slow": 25, "fails": 3, "request lost": 2, "answer lost": 2, "lands after an error": 2},
    "confirm": {"quick": 85, "refused": 15},
}


class Shop:
    def __init__(self, seed: int) -> None:
        self.rows: dict[str, list[list]] = defaultdict(list)
        """Name -> [item, ticket] of each item."""
        self.tickets = 0
        self._added_s: dict[str, float] = {}
        self.fates: Counter[str] = Counter()
        self.writes: list[dict] = []
        self.requests: set[asyncio.Task] = set()
        self._chance = random.Random(seed)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.requests.add(task := asyncio.current_task())
        try:
            with suppress(ConnectionError):
                if (line := await reader.readline()).endswith(b"\n"):
                    answer = await self._answer(json.loads(line), writer)
                    if answer is not None:
                        writer.write(json.dumps(answer).encode())
        finally:
            writer.close()
            self.requests.discard(task)

    async def _answer(self, request: dict, writer: asyncio.StreamWriter) -> object:
        if request["do"] == "read":
            return self.rows[request["row"]]
        if request["do"] == "search":
            is_shown = self._added_s.get(request["row"], 0) + request["lag_s"] <= time.monotonic()
            return self.rows[request["row"]] if is_shown else []
        shares = FATES[request["do"]]
        (fate,) = self._chance.choices(list(shares), list(shares.values()))
        if fate.startswith("refused") or request["do"] == "confirm":
            self.fates[f"{request['do']} {fate}"] += 1
            await asyncio.sleep(request["by_s"] - time.monotonic() if fate == "refused late" else 0)
            return True if fate == "quick" else _REFUSED
        return await self._write(request, fate, writer)

    async def _write(self, request: dict, fate: str, writer: asyncio.StreamWriter) -> object:
        if fate == "lands after an error":
            writer.close()
        if fate in ("slow", "request lost", "lands after an error"):
            await asyncio.sleep(self._chance.random() * (request["by_s"] - time.monotonic()))
        if time.monotonic() > request["by_s"]:
            fate = "too late"
        self.fates[fate] += 1
        if fate in ("fails", "request lost", "too late"):
            return None
        row = request["row"]
        if request.get("once") and self.rows[row]:
            return self.rows[row][0][1] if fate in ("quick", "slow") else None
        if request["do"] == "add":
            self.tickets += 1
            self._added_s[row] = time.monotonic()
            self.rows[row] = [*self.rows[row], [request["item"], self.tickets]]
        else:
            self.rows[row] = request["items"]
        self.writes.append(request | {"at_s": time.monotonic(), "fate": fate, "items": self.rows[row]})
        return self.tickets if fate in ("quick", "slow") else None


async def ask(port: int, **request: object) -> object:
    """The shop's client. Raises ConnectionError if there is no answer."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(json.dumps(request).encode() + b"\n")
        answer = await reader.read()
    finally:
        writer.close()
    if not answer:
        raise ConnectionError("the shop has not answered")
    if json.loads(answer) == _REFUSED:
        raise_status(422, "the shop does not take this")
    return json.loads(answer)
