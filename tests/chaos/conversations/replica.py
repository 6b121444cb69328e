"""The agent's program, which forks a replica for each line of its input.

    python -m tests.chaos.conversations.replica SETUP

The frameworks take seconds to import, and a killed replica must come back soon. A replica gets orders from the
director's socket, a line of JSON each, and ends when that socket closes.
"""

import asyncio
import faulthandler
import gc
import json
import os
import random
import sys
import traceback
from functools import partial
from importlib import import_module
from pathlib import Path

from epochfence.agents import Fence, SupersededError
from epochfence.agents.recall import recall_tool
from epochfence.calls import UnknownConversationError
from epochfence.conventions.endings import NOT_STARTED_PAYLOAD
from epochfence.protocol.events import Result, ToolCall
from epochfence.stories import Story
from tests.chaos.conversations.model import Model
from tests.chaos.conversations.tools import mail_tools, patch_the_core, tools_of

_START_DELAY_S = 1.5


class Replica:
    def __init__(self, setup: dict, slot: int, director: asyncio.StreamWriter) -> None:
        self._setup, self._slot, self._director = setup, slot, director
        self._folder = Path(setup["folder"])

    async def serve(self, orders: asyncio.StreamReader) -> None:
        setup, working = self._setup, set()
        tools, with_transaction = tools_of(setup["shop"], setup["timeout_s"], setup["without"], lambda: self._fence)
        tools += mail_tools(setup["shop"], setup["timeout_s"], setup["in_doubt"])
        journal = self._folder / f"journal-{self._slot}"
        async with Fence.open(
            tools, journal=journal, on_attention=self._tell_a_person, name=None, tenant=None
        ) as self._fence:
            if setup["late_start_share"]:
                self._delay_starts(setup["late_start_share"])
            options = {"restore": "nothing"} if setup["without"] == "restoring" else {}
            of_the_model = [*tools, with_transaction, recall_tool(self._fence)]
            self._clerks = {
                name: _module_of(name).Clerk(self._fence, of_the_model, self._folder, **options)
                for name in setup["frameworks"]
            }
            dropped = self._folder / "dropped"
            dropped.mkdir(exist_ok=True)
            self._rivals = {
                name: _module_of(name).Clerk(self._fence, of_the_model, dropped, **options) for name in self._clerks
            }
            self._say(slot=self._slot, process=os.getpid())
            while line := await orders.readline():
                working.add(task := asyncio.create_task(self._obey(**json.loads(line))))
                task.add_done_callback(working.discard)
            os._exit(0)

    def _delay_starts(self, share: float) -> None:
        """Acknowledge some requests in the conversations' ledgers late, as a partition does that fails over."""
        connection = self._fence._bridge.runtime.log.connection
        append = connection.append

        async def acknowledge_late(event: object) -> object:
            position = await append(event)
            if isinstance(event, Result) and event.payload == NOT_STARTED_PAYLOAD:
                self._say(count="runs that did not start")
            if _is_request_in_conversation(event) and random.random() < share:
                await asyncio.sleep(_START_DELAY_S)
            return position

        connection.append = acknowledge_late

    def _say(self, **message: object) -> None:
        self._director.write(json.dumps(message).encode() + b"\n")

    async def _tell_a_person(self, story: Story) -> None:
        self._say(person=story.to_json())

    async def _obey(self, number: int, do: str, **order: object) -> None:
        try:
            self._say(number=number, answer=await getattr(self, do)(**order))
        except Exception:  # noqa: BLE001 - the director reports it
            self._say(number=number, error=traceback.format_exc())

    async def turn(self, framework: str, conversation: str, said: str, seed: str, tries: int, ids: dict) -> list[str]:
        model = Model(f"{seed} {said} {tries}")
        await self._clerks[framework].turn(conversation, said, model, ids, is_retry=tries > 0)
        return model.read

    async def rival_turn(self, framework: str, conversation: str, said: str, seed: str, ids: dict) -> bool:
        """A first turn whose history is not kept. Returns whether it was superseded."""
        report = partial(asyncio.get_running_loop().call_soon_threadsafe, partial(self._say, asked=conversation))
        try:
            await self._rivals[framework].turn(conversation, said, Model(f"{seed} {said}", report), ids, is_retry=False)
        except SupersededError:
            return True
        return False

    async def rollback(self, conversation: str, **options: int) -> str:
        if self._setup["without"] == "after_turn":
            options = {}
        try:
            return str(await self._fence.rollback(conversation, **options))
        except UnknownConversationError:
            return "no calls"

    async def round_trip(self) -> None:
        await self._fence.calls_of("nobody")

    async def unfinished(self) -> list[str]:
        """The calls of all replicas that are open or being undone, and about which no person was told."""
        calls = self._fence._bridge.runtime
        await calls.until_log_is_read()
        return [call.call_id for call in calls.unfinished if not call.is_escalated]


def _is_request_in_conversation(event: object) -> bool:
    is_in_ledger = isinstance(event, ToolCall) and event.call_id.startswith("~ledger/conversation/")
    return is_in_ledger and b'"call":' in (event.arguments or b"")


def _module_of(framework: str) -> object:
    return import_module(f"tests.chaos.conversations.on_{framework.replace('-', '_')}")


async def _live(setup: dict, slot: int) -> None:
    orders, director = await asyncio.open_connection("127.0.0.1", setup["director"])
    await Replica(setup, slot, director).serve(orders)


def main() -> None:
    faulthandler.enable()
    setup = json.loads(sys.argv[1])
    patch_the_core(setup["without"])
    for framework in setup["frameworks"]:
        _module_of(framework)
    import_module(
        "epochfence.clients.connections.kafka" if setup["is_kafka"] else "epochfence.clients.connections.file"
    )
    gc.freeze()
    for line in sys.stdin:
        if not os.fork():
            asyncio.run(_live(setup, int(line)))
            return


if __name__ == "__main__":
    main()
