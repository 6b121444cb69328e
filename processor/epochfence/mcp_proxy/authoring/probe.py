"""`epochfence mcp probe`: tests a tool's undo by making a late call to the user's real server.

The request is delayed until the client has timed out, as on a slow network, and only then reaches the server. There are
two phases:

1. `run_unfenced` shows the late effect, while `UndoTrial` checks that the undo restores the server's state.
2. `run_fenced` repeats the call through a `ProxyFence`, and checks that the fence undoes it.
"""

import asyncio
import json
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.clients import connect
from epochfence.clients.connections.interface import ListsCalls
from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring.check import described, greeted
from epochfence.mcp_proxy.authoring.findings import ProbeRecorder
from epochfence.mcp_proxy.authoring.proofs import remember_proof
from epochfence.mcp_proxy.authoring.server_state import answer_to, difference, read_state, steady
from epochfence.mcp_proxy.authoring.undo_guessing import undo_of
from epochfence.mcp_proxy.authoring.undo_trial import Trial, WrongUndoError, not_restored
from epochfence.mcp_proxy.config import read_config
from epochfence.mcp_proxy.fence.proxy_fence import ProxyFence
from epochfence.mcp_proxy.fence.server_errors import error_of
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.mcp_proxy.json_paths import text_of
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.messages import Message, RealServer, ServerAnswer, message_in, to_line
from epochfence.mcp_proxy.transport.session import Session, SessionFence
from epochfence.settings import load_settings
from epochfence.stories.probe_report import ProbeCheck, ProbeReport
from epochfence.system.asyncio_compat import timeout

DEADLINE_S = 1.0
_WAIT_S = 120.0
_POLL_S = 0.05
_CALL = "probe"


class ProbeStep(NamedTuple):
    """A progress event, such as "client" "gives up". `elapsed_s` counts from the start of the phase."""

    at_s: float
    who: str
    what: str


class Held:
    """Wraps the real server, and can hold back the next call to `tool` until `release`.

    Calls and responses are reported through `report_step(actor, action)`, except those of `unreported_tools`.
    """

    def __init__(self, server: RealServer, tool: str, tell: Callable[[str, str], None]) -> None:
        self._server = server
        self._tool = tool
        self._tell = tell
        self._line: bytes | None = None
        self.holds_next = False
        self.quiet: set[str] = set()
        self.passed: list[str] = []
        """One tool name for each reported call that reached the server."""
        self._called: dict[str, str] = {}

    async def start(self) -> None:
        """Do nothing: the wrapped server is already running."""

    async def send(self, line: bytes) -> None:
        message = json.loads(line)
        if message.get("method") != "tools/call" or message["params"]["name"] in self.quiet:
            await self._server.send(line)
        elif message["params"]["name"] == self._tool and self.holds_next:
            self.holds_next = False
            self._line = line
            self._tell("network", f"{self._tool} is held up")
        else:
            await self._pass(message, line)

    async def _pass(self, message: Message, line: bytes) -> None:
        name = message["params"]["name"]
        self._called[str(message["id"])] = name
        self.passed.append(name)
        self._tell("server", f"gets {name} {json.dumps(message['params'].get('arguments'), ensure_ascii=False)}")
        await self._server.send(line)

    async def let_go(self) -> None:
        line = self._line
        self._line = None
        if line is not None:
            await self._pass(json.loads(line), line)

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield the server's messages, reporting its responses to tool calls."""
        async for line in self._server.lines():
            message = message_in(line) or {"method": None}
            if "method" not in message and (name := self._called.pop(str(message.get("id")), None)):
                answer = ServerAnswer(message, line)
                error = error_of(answer)
                self._tell(
                    "server", f"{name} {'says' if error is None else 'fails'}: {error or text_of(answer.result)}"
                )
            yield line

    def end_input(self) -> None:
        self._server.end_input()

    async def close(self) -> None:
        await self._server.close()


class Probe:
    """Probes one tool. Call `run_unfenced`, then `run_fenced`.

    `extra_reads` are additional requests that read the state (`--read`). `ignored_tools` are read tools to skip
    (`--ignore`).
    """

    def __init__(
        self,
        path: Path,
        tool: str,
        arguments: dict[str, Any],
        show: Callable[[ProbeStep], None],
        asked: list[ToolRequest] | None = None,
        ignored: Collection[str] = (),
    ) -> None:
        self._config = read_config(path)
        table = self._config.tools.get(tool)
        if table is None:
            raise UsageError(f"{path} does not fence {tool!r}: it has {', '.join(self._config.tools) or 'no tool'}")
        self._path = path
        self._tool = tool
        self._arguments = arguments
        self._show = show
        self._table = table
        self._asked = asked or []
        self._ignored = ignored
        self._recorder = ProbeRecorder(tool, WrongUndoError)
        self._servers: list[Held] = []
        self._since_s = time.monotonic()
        self.undo = table.undo or table.undo_new
        """None if no undo is configured, in which case the probe tests a guess."""

    def _tell(self, who: str, what: str) -> None:
        self._show(ProbeStep(time.monotonic() - self._since_s, who, what))
        self._recorder.steps.append(f"{who}: {what:.200}")

    def report(self) -> ProbeReport:
        """Return the result of each check. Valid after both phases, or after a WrongUndoError."""
        results = self._recorder.results
        table = self._trial.fenced
        writers = (self._tool, table.undo, table.undo_new)  # a write-back is a call of the tool itself
        writes = sum(name in writers for server in self._servers for name in server.passed)
        results.undos = writes - results.calls
        return self._recorder.report(is_effect_seen=self._trial.is_seen)

    @property
    def is_proven(self) -> bool:
        """Whether a read showed the effect appear and disappear. Valid after both phases."""
        return self._trial.is_seen

    def remember(self) -> None:
        """Store the proof, so that `check --apply` activates the guess and `serve` stops warning about the undo."""
        if not self.is_proven:
            return
        trial = self._trial
        table = trial.learned or {"undo": self._table.undo, "undo_arguments": self._table.undo_arguments}
        remember_proof(self._path, self._config.server, self._tool, trial.guess, table)

    # ---- phase 1: without the fence ----------------------------------------------------------------------------------

    async def without(self) -> None:
        """Make the late call directly, and test the undo. Raises the errors of `UndoTrial.run`."""
        async with self._greeted() as (session, held):
            tools = await described(session, self._path)
            for name in (self._tool, *(request.tool for request in self._asked)):
                if name not in tools:
                    raise UsageError(f"the server has no tool {name!r}")
            guess = undo_of(tools[self._tool], tools) if not self.undo else None
            if not self.undo and (guess is None or guess.arguments is None or self._table.before):
                raise UsageError(f"nothing undoes {self._tool!r}, so the probe could not undo its call")
            tell = partial(self._tell, "probe")
            self._trial = Trial(
                session, self._tool, tools, self._table, guess, self._asked, self._ignored, tell, self._recorder
            )
            held.quiet = {request.tool for request in self._trial.readings_for(self._arguments)}
            with self._recorder.checking(ProbeCheck.UNDO_WITH_ANSWER):
                await self._trial.run(self._arguments, partial(self._given_up, session, held))

    async def _given_up(self, session: Session, held: Held, arguments: dict[str, Any]) -> ServerAnswer:
        held.holds_next = True
        calling = asyncio.create_task(answer_to(session, ToolRequest(self._tool, arguments)))
        await asyncio.sleep(DEADLINE_S)
        self._tell("client", "gives up: the deadline is over")
        self._recorder.results.calls += 1
        await held.let_go()
        answer = await calling
        self._tell("client", "does not read the late answer")
        return answer

    # ---- phase 2: with the fence -------------------------------------------------------------------------------------

    async def fenced(self) -> bool:
        """Make the late call with a temporary log. Return True if it was escalated. Raises WrongUndoError."""
        timeout_s = DEADLINE_S + 2 * self._trial.slowest_reading_s  # `before` must answer within the timeout too
        changes = {"in_doubt": "undo", "timeout_s": timeout_s, "max_timeout_s": None, "key": None}
        tool = self._trial.fenced.model_copy(update=changes)
        config = self._config.model_copy(update={"tools": {self._tool: tool}})
        with tempfile.TemporaryDirectory(prefix="epochfence-probe-") as folder:
            settings = load_settings(log=f"file:{folder}/probe.epochfence", bootstrap_servers=None)
            fence = ProxyFence(config, DaemonFiles(Path(folder) / "place").make(), self._refuse_new_session, settings)
            holding = asyncio.create_task(fence.run())
            try:
                async with timeout(_WAIT_S):
                    await fence.wait_until_held()
                    difference_left = await self._late_call(fence)
            except TimeoutError:
                raise EpochfenceError(f"the call was not undone within {_WAIT_S:.0f} s. Check its effect") from None
            async with connect(settings) as connection:
                assert isinstance(connection, ListsCalls)
                needs_a_person = bool(await connection.calls(lambda record: not record.closed))
            fence.leave()
            await holding
        with self._recorder.checking(ProbeCheck.UNDO_LATE_EFFECT):
            if needs_a_person:
                self._recorder.fail(ProbeCheck.UNDO_LATE_EFFECT, "the late call was escalated, and not undone")
            elif difference_left is not None:
                raise WrongUndoError(not_restored(difference_left))
        return needs_a_person

    async def _late_call(self, fence: ProxyFence) -> str | None:
        """Wait until the fence has undone a late call, and describe any remaining change to the server's state."""
        for_client: asyncio.Queue[Message] = asyncio.Queue()

        async def to_client(line: bytes) -> None:
            for_client.put_nowait(message_in(line) or {})

        async with self._greeted(fence, to_client) as (session, held):
            readings = self._trial.readings_for(self._arguments)
            held.quiet = {reading.tool for reading in readings}
            held.holds_next = True
            readings, state = await steady(session, readings)
            params = {"name": self._tool, "arguments": self._arguments}
            if session.sender_meta:
                params["_meta"] = session.sender_meta
            while held.holds_next:  # on a busy machine the short deadline may pass before the call starts
                await session.from_client(
                    to_line({"jsonrpc": "2.0", "id": _CALL, "method": "tools/call", "params": params})
                )
                while (answer := await for_client.get()).get("id") != _CALL:
                    pass
                self._tell("client", f"is told: {text_of(answer['result'])}")
                await asyncio.sleep(_POLL_S)
            self._recorder.results.calls += 1
            await held.let_go()
            while not fence.is_idle:
                await asyncio.sleep(_POLL_S)
            return difference(state, await read_state(session, readings))

    async def _refuse_new_session(self, _: str | None) -> Session:
        """The fence requests a new session only if the server has exited, which fails the probe."""
        raise EpochfenceError("the server has ended during the probe")

    @asynccontextmanager
    async def _greeted(
        self, fence: SessionFence | None = None, to_client: Callable[[bytes], Awaitable[None]] | None = None
    ) -> AsyncIterator[tuple[Session, Held]]:
        """Start a phase: launch the server behind a `DelayingServer`, and reset the steps and their clock."""
        held: list[Held] = []

        def wrap_server(server: RealServer) -> RealServer:
            held.append(Held(server, self._tool, self._tell))
            return held[0]

        async with greeted(self._config, wrap_server, fence, to_client) as session:
            self._since_s = time.monotonic()
            self._recorder.steps.clear()
            self._servers += held
            yield session, held[0]
