"""An agent with one finishing call, which is killed before one of its requests to the log or the backend.

    python -m tests.support.programs.finishing_agent LOG FOLDER SCENE KILL_AT

The backend is FOLDER, so it outlives the process. A request is a file with the time at which it lands. KILL_AT is the
number of a request from 0, or -1. The last line of the output has the answer and the number of requests.
"""

import asyncio
import json
import os
import signal
import sys
import time
from pathlib import Path

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.clients import connect

TIMEOUT_S, SETTLE_S = 1, 3
_LAG_S = 1

# The options, and for the first request: the seconds until it lands, and until its answer. None means never.
SCENES = {
    "a late answer": ({"undo": True}, 1.5, 1.6),
    "a lost request": ({"lookup": True}, None, None),
    "a search that lags": ({"lookup": True}, 0.5, None),
    "keys": ({"idempotent": True}, 3, None),
    "no way to know": ({}, 0.5, None),
    "no way to know, but an undo": ({"undo": True}, 0.5, None),
    "an answer after the caller has left": ({"max_timeout": TIMEOUT_S, "lookup": True}, 1.5, 1.6),
}


def effects(folder: Path, scene: str, *, lag_s: float = 0) -> list[str]:
    """The keys of the effects that stand. An undo removes the effects of its key that have landed before it."""
    requests = [json.loads(path.read_text()) for path in sorted(folder.glob("*.request"))]
    undos = [json.loads(path.read_text()) for path in folder.glob("*.undo")]
    landed = [(key, at) for key, at in requests if at is not None and at + lag_s <= time.time()]
    keys = [key for key, at in landed if not any(key == undone and at <= undone_at for undone, undone_at in undos)]
    return sorted(set(keys)) if SCENES[scene][0].get("idempotent") else keys


class Agent:
    def __init__(self, folder: Path, scene: str, kill_at: int) -> None:
        self._folder, self._scene, self._kill_at = folder, scene, kill_at
        self.requests = 0

    def _before_request(self) -> None:
        if self.requests == self._kill_at:
            os.kill(os.getpid(), signal.SIGKILL)
        self.requests += 1

    def _write(self, kind: str, key: str, at: float | None) -> None:
        self._before_request()
        draft = self._folder / f"{time.time_ns()}.draft"
        draft.write_text(json.dumps([key, at]))
        draft.rename(draft.with_suffix(f".{kind}"))

    def _tool(self):
        options, first_lands_s, first_answers_s = SCENES[self._scene]

        async def find(call):
            self._before_request()
            return "sent" if call.key in effects(self._folder, self._scene, lag_s=_LAG_S) else None

        async def remove(undo):
            self._write("undo", undo.key, time.time())

        functions = {"undo": remove if options.get("undo") else None, "lookup": find if options.get("lookup") else None}

        @fenced(
            in_doubt="finish", timeout=TIMEOUT_S, settle=SETTLE_S, deferred=True, **{"key": None} | options | functions
        )
        async def send(order: int) -> str:
            is_first = not any(self._folder.glob("*.request"))
            lands_s, answers_s = (first_lands_s, first_answers_s) if is_first else (0, 0)
            self._write("request", this_call().idempotency_key, None if lands_s is None else time.time() + lands_s)
            if answers_s is None:
                raise ConnectionError
            await asyncio.sleep(answers_s)
            return "sent"

        return send

    async def ask(self, log: str) -> str:
        """Repeat the step for as long as its call is under way."""
        send = self._tool()
        async with connect(log or None) as connection:
            append = connection.append

            async def counted_append(event):
                self._before_request()
                return await append(event)

            connection.append = counted_append
            async with Fence.open([send], connection=connection, name=self._folder.name, tenant=None) as fence:
                while True:
                    with fence.step(self._folder.name, step=1, tool_call_id="a"):
                        try:
                            return await send(7)
                        except NotDone as error:
                            if not error.is_under_way:
                                return str(error)


if __name__ == "__main__":
    agent = Agent(Path(sys.argv[2]), sys.argv[3], int(sys.argv[4]))
    print(json.dumps([asyncio.run(agent.ask(sys.argv[1])), agent.requests]))
