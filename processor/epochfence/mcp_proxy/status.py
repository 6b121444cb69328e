"""Collects the data for `epochfence mcp status`: each config's open calls and whether its daemon is running.

A call is open while it is running, being undone, or escalated to an operator. The field names of the two named tuples
are the keys of the command's JSON output.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from epochfence.calls.call_log import NO_RUNNER
from epochfence.clients import connect
from epochfence.clients.connections.interface import ListsCalls
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.mcp_proxy.config import read_config
from epochfence.mcp_proxy.fence.owed_calls import owed_in
from epochfence.mcp_proxy.state_directory import DaemonFiles, all_places, place_of
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.system.asyncio_compat import timeout

_LOG_S = 15.0
RUNS = "is running"
UNDONE = "is being undone"
LOOK = "a person must look"
_WITHOUT_A_DAEMON = {RUNS: "was cut off", UNDONE: "is not undone yet"}
_START_A_CLIENT = "its undo waits for the next daemon: start the client that made the call"
_STATES = {
    Status.INFLIGHT: RUNS,
    Status.COMPENSATING: UNDONE,
    Status.COMMITTED: UNDONE,
    Status.ESCALATED: LOOK,
}


class OpenCall(NamedTuple):
    """An open call. `since_ms` is when it was opened (Unix time), and `by` is the daemon that ran it."""

    call_id: str
    tool: str
    since_ms: int
    by: str
    state: str
    waits: str | None = None
    """What its undo is blocked on: a daemon, a client with the same account, or a sign-in."""


class ConfigStatus(NamedTuple):
    """The status of one config."""

    config: str
    keeper_runs: bool
    """Whether a daemon is running."""
    calls: list[OpenCall]
    why: str | None
    """The error message, if the config or the event log could not be read."""


async def statuses(config: Path | None) -> list[ConfigStatus]:
    """Fetch the status of one config or, given None, of every config used on this machine."""
    return [await _status_of(path, files) for path, files in _configs(config)]


def _configs(config: Path | None) -> Iterator[tuple[Path, DaemonFiles]]:
    """Yield the path and state directory of the given config, or of each previously used one that still exists."""
    if config is not None:
        # Raises UsageError if the file is invalid.
        read_config(config)
        yield config.resolve(), place_of(config)
        return
    for files in all_places():
        running = files.running()
        if running is not None and Path(running.config).exists():
            yield Path(running.config), files


async def _status_of(path: Path, files: DaemonFiles) -> ConfigStatus:
    """Fetch a config's status from the event log. If that is unavailable, fall back to the daemons' local files."""
    daemons = [sibling for sibling in files.with_siblings() if sibling.running() is not None]
    keeper_runs = any(daemon.is_in_use for daemon in daemons)
    owed = [(call, daemon) for daemon in daemons for call in owed_in(daemon)]
    try:
        server_name = read_config(path).server.name
        # Resolve settings relative to the config, as the daemon does.
        with contextlib.chdir(path.parent):
            async with timeout(_LOG_S):
                calls = await _in_log(server_name, {call.call_id: call.waits for call, _ in owed})
    except UsageError as error:
        return ConfigStatus(str(path), keeper_runs, [], str(error))
    except (TimeoutError, ClusterError) as error:
        calls = [
            OpenCall(call.call_id, call.tool, call.since_ms, daemon.daemon_name(), "is not known")
            for call, daemon in owed
        ]
        return ConfigStatus(str(path), keeper_runs, calls, str(error) or "the log does not answer")
    ended = {daemon.daemon_name() for daemon in daemons if not daemon.is_in_use}
    if daemons and not keeper_runs:
        ended.add(NO_RUNNER)
    calls = [_left_behind(call) if call.by in ended else call for call in calls]
    return ConfigStatus(str(path), keeper_runs, calls, None)


def _left_behind(call: OpenCall) -> OpenCall:
    """Update the displayed state of a call whose daemon has exited. It is stalled until the next daemon starts."""
    if call.state not in _WITHOUT_A_DAEMON:
        return call
    return call._replace(state=_WITHOUT_A_DAEMON[call.state], waits=_START_A_CLIENT)


async def _in_log(server: str, waiting: dict[str, str | None]) -> list[OpenCall]:
    """Fetch the open calls to a server's tools from the event log, oldest first."""

    def is_open(record: CallRecord) -> bool:
        return not record.closed and record.tool.startswith(f"{server}/")

    async with connect() as connection:
        if not isinstance(connection, ListsCalls):
            raise EpochfenceError("this log cannot list calls")
        records = await connection.calls(is_open)
    return [
        OpenCall(
            record.call_id,
            record.tool,
            record.opened_at_ms,
            record.runner,
            _STATES.get(record.status, str(record.status)),
            waiting.get(record.call_id),
        )
        for record in sorted(records, key=lambda record: record.opened_at_ms)
    ]
