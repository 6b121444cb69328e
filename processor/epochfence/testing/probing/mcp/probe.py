"""`epochfence mcp probe`: tests a tool's undo by making a late call to the user's real server.

The request is delayed until the client has timed out, as on a slow network, and only then reaches the server. There are
three phases:

1. `run_unfenced` shows the late effect, while `UndoTrial` checks that the undo restores the server's state.
2. `run_fenced` repeats the call through a `ProxyFence`, and checks that the fence undoes it.
3. `run_with_errors` makes the server fail, while `ErrorTrial` checks how the config reads its answers.
"""

import asyncio
import json
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.clients import connect
from epochfence.clients.connections.interface import LogReader
from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring.check import fetch_tools, open_session
from epochfence.mcp_proxy.config import read_config
from epochfence.mcp_proxy.fence.proxy_fence import ProxyFence
from epochfence.mcp_proxy.fence.server_errors import apply_failed, get_error_text, had_no_effect
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.mcp_proxy.json_paths import get_result_text
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport import messages
from epochfence.mcp_proxy.transport.messages import RpcMessage, ServerResponse, UpstreamServer, parse_message, to_line
from epochfence.mcp_proxy.transport.session import Session, SessionFence
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.settings import load_settings, without_keyring
from epochfence.system.tasks import timeout
from epochfence.testing.probing.mcp.error_trial import ErrorTrial, build_made_up_reads
from epochfence.testing.probing.mcp.evidence import Evidence
from epochfence.testing.probing.mcp.faulty_network import FaultyNetwork, has_http_proxy
from epochfence.testing.probing.mcp.probe_inputs import reject_deleting_read, warn, warn_of_missing_arguments
from epochfence.testing.probing.mcp.server_state import (
    call_tool,
    format_request,
    read_state,
)
from epochfence.testing.probing.mcp.target import NOT_RESTORED, McpTarget, WrongUndoError
from epochfence.testing.probing.mcp.undo_trial import UndoTrial
from epochfence.testing.probing.report import ProbeCheck, ProbeReport
from epochfence.text.names import suggest_name
from epochfence.text.toml_text import format_toml_key

DEADLINE_S = 1.0
_UNDO_TIMEOUT_S = 120.0
_POLL_INTERVAL_S = 0.05
_REQUEST_ID = "probe"


class ProbeStep(NamedTuple):
    """A progress event, such as "client" "gives up". `elapsed_s` counts from the start of the phase."""

    elapsed_s: float
    actor: str
    action: str


class DelayingServer:
    """Wraps the real server, and can hold back the next call to `tool` until `release`.

    Calls and responses are reported through `report_step(actor, action)`, except `unreported_tools` and `reads`.
    """

    def __init__(self, server: UpstreamServer, tool: str, report_step: Callable[[str, str], None]) -> None:
        self._server = server
        self._tool = tool
        self._report_step = report_step
        self._held_line: bytes | None = None
        self.should_hold_next = False
        self.unreported_tools: set[str] = set()
        self.reads: list[ToolRequest] = []
        self.late_response: ServerResponse | None = None
        self.before_call: Callable[[str], Awaitable[None]] | None = None
        """Awaited with the tool's name before a reported call is forwarded, except the held one."""
        self._held_id: object = None
        self.forwarded_tools: list[str] = []  # one name for each reported call that reached the server
        self._tool_by_request_id: dict[str, str] = {}

    async def start(self) -> None:
        """Do nothing: the wrapped server is already running."""

    async def send(self, line: bytes) -> None:
        message = json.loads(line)
        is_call = message.get("method") == "tools/call"
        name = message["params"]["name"] if is_call else ""
        # Compare the arguments too, since a tool such as `run_sql` both reads and writes.
        if not is_call or name in self.unreported_tools or (name, message["params"].get("arguments")) in self.reads:
            await self._server.send(line)
        elif name == self._tool and self.should_hold_next:
            self._held_id = message["id"]
            self.should_hold_next = False
            self._held_line = line
            self._report_step("network", f"{self._tool} is held up")
        else:
            if self.before_call is not None:
                await self.before_call(name)
            await self._forward(message, line)

    async def _forward(self, message: RpcMessage, line: bytes) -> None:
        name = message["params"]["name"]
        self._tool_by_request_id[str(message["id"])] = name
        self.forwarded_tools.append(name)
        self._report_step("server", f"gets {name} {json.dumps(message['params'].get('arguments'), ensure_ascii=False)}")
        await self._server.send(line)

    async def release(self) -> None:
        line = self._held_line
        self._held_line = None
        if line is not None:
            await self._forward(json.loads(line), line)

    async def lines(self) -> AsyncIterator[bytes]:
        async for line in self._server.lines():
            message = parse_message(line) or {"method": None}
            if "method" not in message and (name := self._tool_by_request_id.pop(str(message.get("id")), None)):
                response = ServerResponse(message, line)
                if message["id"] == self._held_id:
                    self.late_response = response
                error = get_error_text(response)
                verb = "says" if error is None else "fails"
                self._report_step("server", f"{name} {verb}: {error or get_result_text(response.result)}")
            yield line

    def close_input(self) -> None:
        self._server.close_input()

    async def close(self) -> None:
        await self._server.close()


class McpProbe:
    """Probes one tool. Run the phases in order. `extra_reads` is --read, `ignored_tools` is --ignore."""

    _trial: UndoTrial  # created by `run_unfenced`

    def __init__(
        self,
        path: Path,
        tool: str,
        arguments: dict[str, Any],
        on_step: Callable[[ProbeStep], None],
        extra_reads: list[ToolRequest] | None = None,
        ignored_tools: Collection[str] = (),
    ) -> None:
        self._config = read_config(path)
        tool_config = self._config.tools.get(tool)
        header = f"[tools.{format_toml_key(tool)}]"
        if tool_config is None:
            fix = f"Add {header} with an `undo`, or name a tool that has one. {suggest_name(tool, self._config.tools)}"
            if (short_name := tool.removeprefix(f"{self._config.server.name}/")) in self._config.tools:
                fix = f"Leave out the server's name: write {short_name!r}"
            raise UsageError(f"{path} has no table for {tool!r}. {fix}")
        if not tool_config.has_undo:
            raise UsageError(f"nothing undoes {tool!r}. Set `undo` in {header} first")
        self._tool = tool
        self._arguments = arguments
        self._call = ToolRequest(tool, arguments)
        self._on_step = on_step
        self._tool_config = tool_config
        self._extra_reads = extra_reads or []
        self._ignored_tools = ignored_tools
        self._evidence = Evidence(tool)
        self._recorder = self._evidence.recorder
        self._was_late_effect_seen = False
        self._servers: list[DelayingServer] = []
        self._phase_started_s = time.monotonic()

    def describe_undo(self) -> str:
        config = self._tool_config
        if config.undo and config.undo_new not in (None, config.undo):
            return f"{config.undo}, or by {config.undo_new} if the object is new"
        return str(config.undo or config.undo_new)

    def _report_step(self, actor: str, action: str) -> None:
        self._on_step(ProbeStep(time.monotonic() - self._phase_started_s, actor, action))
        self._recorder.record_step(f"{actor}: {action:.200}")

    def _create_target(self, session: Session) -> McpTarget:
        return McpTarget(session, self._tool, self._tool_config, self._evidence, partial(self._report_step, "probe"))

    # ---- phase 1: without the fence ----------------------------------------------------------------------------------

    async def run_unfenced(self) -> None:
        """Make the late call directly, and test the undo. Raises the errors of `UndoTrial.run`."""
        async with self._open_session() as (session, server):
            tools = await fetch_tools(session, self._config.server)
            self._check_inputs(tools)
            self._trial = UndoTrial(self._create_target(session), tools, self._extra_reads, self._ignored_tools)
            self._register_reads(server)
            with self._recorder.run_check(ProbeCheck.UNDO_WITH_ANSWER):
                await self._trial.run(self._arguments, partial(self._make_unfenced_late_call, session, server))

    def _check_inputs(self, tools: Mapping[str, ListedTool]) -> None:
        for request in (self._call, *self._extra_reads):
            if request.tool not in tools:
                raise UsageError(f"the server has no tool {request.tool!r}. {suggest_name(request.tool, tools)}")
            if request is not self._call:
                reject_deleting_read(request, tools[request.tool])
            warn_of_missing_arguments(request, tools[request.tool], as_read=request is not self._call)
        readers = [name for name, tool in tools.items() if tool.is_read_only]
        for name in self._ignored_tools:
            if name == self._tool_config.before or any(read.tool == name for read in self._extra_reads):
                warn(f"--ignore {name} does not apply to the calls of `before` and --read, which are always compared")
            elif name not in readers:
                warn(f"--ignore {name} has no effect: name one read tool per --ignore. {suggest_name(name, readers)}")

    def _register_reads(self, server: DelayingServer) -> list[ToolRequest]:
        """Return the requests that read the state, and keep `server` from delaying or reporting them."""
        server.reads = self._trial.build_state_reads(self._arguments)
        if self._call in server.reads:
            raise UsageError(f"{self._tool} is also called to read the state. Probe a write, and --read another call")
        config = self._tool_config
        server.unreported_tools = {read.tool for read in server.reads} - {self._tool, config.undo, config.undo_new}
        return server.reads

    async def _make_unfenced_late_call(
        self, session: Session, server: DelayingServer, arguments: dict[str, Any]
    ) -> ServerResponse:
        server.should_hold_next = True
        call_task = asyncio.create_task(call_tool(session, ToolRequest(self._tool, arguments)))
        await asyncio.sleep(DEADLINE_S)
        self._report_step("client", "gives up: the deadline is over")
        self._recorder.results.calls += 1
        await server.release()
        response = await call_task
        self._report_step("client", "does not read the late answer")
        return response

    # ---- phase 2: with the fence -------------------------------------------------------------------------------------

    async def run_fenced(self) -> bool:
        """Make the late call with a temporary log. Return True if it was escalated. Raises WrongUndoError."""
        timeout_s = DEADLINE_S + 2 * self._trial.target.slowest_read_s  # the fence may read the old state first
        # Whatever the user configured: undo at a short, fixed deadline, and do not deduplicate by key.
        overrides = {"in_doubt": "undo", "timeout_s": timeout_s, "max_timeout_s": None, "key": None}
        tool = self._tool_config.model_copy(update=overrides)
        config = self._config.model_copy(update={"tools": {self._tool: tool}})
        with tempfile.TemporaryDirectory(prefix="epochfence-probe-") as directory:
            settings = without_keyring(load_settings(log=f"file:{directory}/probe.epochfence", bootstrap_servers=None))
            files = DaemonFiles(Path(directory) / "place").create()  # the fence's state directory; any name will do
            fence = ProxyFence(config, files, self._reject_new_session, settings)
            fence_task = asyncio.create_task(fence.run())
            try:
                async with timeout(_UNDO_TIMEOUT_S):
                    await fence.wait_until_ready()
                    not_restored = await self._make_fenced_late_call(fence)
            except TimeoutError:
                message = f"the call was not undone within {_UNDO_TIMEOUT_S:.0f} s. Check its effect"
                raise EpochfenceError(message) from None
            async with connect(settings) as connection:
                assert isinstance(connection, LogReader)
                is_escalated = bool(await connection.calls(lambda record: not record.closed))  # still unfinished
            fence.stop()
            await fence_task
        with self._recorder.run_check(ProbeCheck.UNDO_LATE_EFFECT):
            if is_escalated:
                failure = WrongUndoError("the late call was escalated, and not undone")
                self._recorder.record_failure(ProbeCheck.UNDO_LATE_EFFECT, failure)
            elif not_restored is not None:
                raise not_restored
            else:
                self._evidence.calls_not_undone.clear()
        return is_escalated

    async def _make_fenced_late_call(self, fence: ProxyFence) -> WrongUndoError | None:
        """Wait until the fence has undone a late call. Return the error to raise if the state is not restored."""
        client_inbox: asyncio.Queue[RpcMessage] = asyncio.Queue()

        async def send_to_client(line: bytes) -> None:
            client_inbox.put_nowait(parse_message(line) or {})

        async with self._open_session(fence, send_to_client) as (session, server):
            reads = self._register_reads(server)
            server.should_hold_next = True
            target = self._create_target(session)
            await target.choose_reads(reads)
            params = {"name": self._tool, "arguments": self._arguments}
            if session.sender_meta:  # a sessionless client identifies itself in every request
                params["_meta"] = session.sender_meta
            while server.should_hold_next:  # on a busy machine the short deadline may pass before the call starts
                await session.handle_client_line(to_line(messages.build_request(_REQUEST_ID, "tools/call", params)))
                while (response := await client_inbox.get()).get("id") != _REQUEST_ID:
                    pass
                self._report_step("client", f"is told: {get_result_text(response['result'])}")
                await asyncio.sleep(_POLL_INTERVAL_S)
            self._recorder.results.calls += 1
            self._evidence.calls_not_undone.append(format_request(self._call))
            server.before_call = partial(self._observe_late_effect, target)
            await server.release()
            while not fence.is_idle:
                await asyncio.sleep(_POLL_INTERVAL_S)
            config = self._tool_config
            if server.late_response is None or had_no_effect(apply_failed(server.late_response, config), config):
                self._evidence.skip_reasons[ProbeCheck.UNDO_LATE_EFFECT] = "the server did not accept the late call"
            elif self._was_late_effect_seen:
                self._recorder.unexercised.discard(ProbeCheck.UNDO_LATE_EFFECT)
            try:
                await target.expect_restored(target.start_state, *NOT_RESTORED)
            except WrongUndoError as not_restored:
                return not_restored
            return None

    async def _observe_late_effect(self, target: McpTarget, next_tool: str) -> None:
        """Look for the effect just before its undo, because a server may accept a repeated call and ignore it."""
        config = self._tool_config
        if next_tool not in (config.undo, config.undo_new):
            return
        for read in target.reads:
            key = format_request(read)
            if key in self._trial.changed_reads and not self._was_late_effect_seen:
                self._was_late_effect_seen = (await read_state(target.session, [read]))[key] != target.start_state[key]

    async def _reject_new_session(self, _: str | None) -> Session:
        """The fence requests a new session only if the server has exited, which fails the probe."""
        raise EpochfenceError("the server disconnected during the probe. Check it for leftover test data")

    # ---- phase 3: with errors ----------------------------------------------------------------------------------------

    async def run_with_errors(self) -> None:
        """Raises WrongUndoError. A server that does not start behind an HTTP proxy only skips the check."""
        if self._recorder.results.findings:
            return
        check = ProbeCheck.NETWORK_FAULTS
        obstacle = self._find_network_obstacle()
        self._evidence.skip_reasons[check] = obstacle or "no write of the server went through HTTP_PROXY"
        network = FaultyNetwork()
        try:
            async with (
                network.listen() as variables,
                self._open_session(env={} if obstacle else variables) as (session, server),
            ):
                with self._recorder.run_check(check):
                    await self._run_error_trial(session, server, None if obstacle else network)
        except EpochfenceError as error:
            if isinstance(error, WrongUndoError) or self.open_calls:
                raise
            self._evidence.skip_reasons[check] = str(error)

    def _find_network_obstacle(self) -> str | None:
        if self._config.server.command is None:
            return "the probe cannot break the requests of a remote server"
        if has_http_proxy(os.environ | self._config.server.env):
            return "the server already has an HTTP proxy"
        return None if self.is_proven else "no reading shows the effect: use --read"

    async def _run_error_trial(self, session: Session, server: DelayingServer, network: FaultyNetwork | None) -> None:
        tools = await fetch_tools(session, self._config.server)
        reads = [read for read in self._register_reads(server) if format_request(read) in self._trial.changed_reads]
        made_up_reads = build_made_up_reads(tool for name, tool in tools.items() if name not in self._ignored_tools)
        server.reads += made_up_reads
        trial = ErrorTrial(self._create_target(session), self._arguments)
        if network is not None:
            await trial.break_requests(network, reads)
        await trial.read_missing_objects(made_up_reads)

    @asynccontextmanager
    async def _open_session(
        self,
        fence: SessionFence | None = None,
        send_to_client: Callable[[bytes], Awaitable[None]] | None = None,
        env: dict[str, str] | None = None,
    ) -> AsyncIterator[tuple[Session, DelayingServer]]:
        """Start a phase: launch the server behind a `DelayingServer`, and reset the steps and their clock."""

        def wrap_server(server: UpstreamServer) -> UpstreamServer:
            self._servers.append(DelayingServer(server, self._tool, self._report_step))
            return self._servers[-1]

        server_config = self._config.server.model_copy(update={"env": self._config.server.env | (env or {})})
        config = self._config.model_copy(update={"server": server_config})
        async with open_session(config, wrap_server, fence, send_to_client) as session:
            self._phase_started_s = time.monotonic()
            self._recorder.steps.clear()
            yield session, self._servers[-1]

    # ---- results -----------------------------------------------------------------------------------------------------

    def build_report(self) -> ProbeReport:
        """Return the result of each check. Valid after all phases, or after a WrongUndoError."""
        results = self._recorder.results
        config = self._tool_config
        write_tools = (self._tool, config.undo, config.undo_new)  # an undo may call the tool itself with the old value
        write_count = sum(name in write_tools for server in self._servers for name in server.forwarded_tools)
        results.undos = write_count - results.calls
        return self._evidence.build_report(is_effect_observed=self._trial.is_effect_observed)

    @property
    def is_proven(self) -> bool:
        """Whether a read showed the effect appear and disappear. Valid after all phases."""
        return ProbeCheck.UNDO_WITH_ANSWER not in self._recorder.unexercised and not self._recorder.results.incomplete

    @property
    def changed_nothing(self) -> bool:
        """Whether the reads showed an effect only on a new object, and none with the user's arguments."""
        return self._trial.is_effect_observed and not self._trial.changed_reads

    @property
    def open_calls(self) -> list[str]:
        return self._evidence.calls_not_undone
