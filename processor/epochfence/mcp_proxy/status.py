"""Collects the data for `epochfence mcp status`: each config's open calls and whether its daemon is running.

A call is open while it is running, being undone, or escalated to an operator. The field names of the two named tuples
are the keys of the command's JSON output.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from epochfence.clients import connect
from epochfence.clients.connections.interface import LogReader
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.mcp_proxy.config import read_config
from epochfence.mcp_proxy.fence.outstanding_calls import read_outstanding_calls
from epochfence.mcp_proxy.state_directory import DaemonFiles, get_daemon_files, iter_daemon_files
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.system.tasks import timeout
from epochfence.wire.call_names import NO_RUNNER

_LOG_TIMEOUT_S = 15.0
STATE_RUNNING = "is running"
STATE_UNDOING = "is being undone"
STATE_ESCALATED = "a person must look"
_STATE_AFTER_DAEMON_EXIT = {STATE_RUNNING: "was cut off", STATE_UNDOING: "is not undone yet"}
_RESTART_HINT = "its undo waits for the next daemon: start the client that made the call"
_STATE_BY_STATUS = {
    Status.INFLIGHT: STATE_RUNNING,
    Status.COMPENSATING: STATE_UNDOING,
    Status.COMMITTED: STATE_UNDOING,  # open only while a late effect is being undone
    Status.ESCALATED: STATE_ESCALATED,
}


class OpenCallStatus(NamedTuple):
    """An open call. `since_ms` is when it was opened (Unix time), and `by` is the daemon that ran it."""

    call_id: str
    tool: str
    since_ms: int
    by: str
    state: str
    waits: str | None = None  # what its undo is blocked on: a daemon, a client with the same account, or a sign-in


class ConfigStatus(NamedTuple):
    config: str
    keeper_runs: bool  # a daemon is running
    calls: list[OpenCallStatus]
    why: str | None  # the error message, if the config or the event log could not be read


async def fetch_statuses(config_path: Path | None) -> list[ConfigStatus]:
    """Fetch the status of one config or, given None, of every config used on this machine."""
    return [await _fetch_status(path, files) for path, files in _iter_configs(config_path)]


def _iter_configs(config_path: Path | None) -> Iterator[tuple[Path, DaemonFiles]]:
    """Yield the path and state directory of the given config, or of each previously used one that still exists."""
    if config_path is not None:
        read_config(config_path)  # raises UsageError if the file is invalid
        yield config_path.resolve(), get_daemon_files(config_path)
        return
    for files in iter_daemon_files():
        daemon_info = files.read_info()
        if daemon_info is not None and Path(daemon_info.config).exists():
            yield Path(daemon_info.config), files


async def _fetch_status(path: Path, files: DaemonFiles) -> ConfigStatus:
    """Fetch a config's status from the event log. If that is unavailable, fall back to the daemons' local files."""
    # A config has several daemons if its clients differ in their settings or sandbox.
    daemons = [sibling for sibling in files.list_with_siblings() if sibling.read_info() is not None]
    is_daemon_running = any(daemon.is_in_use for daemon in daemons)
    pending = [(call, daemon) for daemon in daemons for call in read_outstanding_calls(daemon)]
    try:
        server_name = read_config(path).server.name
        # Resolve settings relative to the config, as the daemon does.
        with contextlib.chdir(path.parent):
            async with timeout(_LOG_TIMEOUT_S):
                calls = await _fetch_open_calls(server_name, {call.call_id: call.waits for call, _ in pending})
    except UsageError as error:
        return ConfigStatus(str(path), is_daemon_running, [], str(error))
    except (TimeoutError, ClusterError) as error:
        calls = [
            OpenCallStatus(call.call_id, call.tool, call.since_ms, daemon.get_or_create_name(), "is not known")
            for call, daemon in pending
        ]
        return ConfigStatus(str(path), is_daemon_running, calls, str(error) or "the log does not answer")
    exited_runners = {daemon.get_or_create_name() for daemon in daemons if not daemon.is_in_use}
    if daemons and not is_daemon_running:
        exited_runners.add(NO_RUNNER)  # undo calls and rollbacks, which belong to no particular daemon
    calls = [_mark_daemon_exited(call) if call.by in exited_runners else call for call in calls]
    return ConfigStatus(str(path), is_daemon_running, calls, None)


def _mark_daemon_exited(call: OpenCallStatus) -> OpenCallStatus:
    """Update the displayed state of a call whose daemon has exited. It is stalled until the next daemon starts."""
    if call.state not in _STATE_AFTER_DAEMON_EXIT:
        return call
    return call._replace(state=_STATE_AFTER_DAEMON_EXIT[call.state], waits=_RESTART_HINT)


async def _fetch_open_calls(server_name: str, blocker_by_call_id: dict[str, str | None]) -> list[OpenCallStatus]:

    def is_open(record: CallRecord) -> bool:
        return not record.closed and record.tool.startswith(f"{server_name}/")

    async with connect() as connection:
        if not isinstance(connection, LogReader):
            raise EpochfenceError("this log cannot list calls")
        records = await connection.calls(is_open)
    return [
        OpenCallStatus(
            call_id=record.call_id,
            tool=record.tool,
            since_ms=record.opened_at_ms,
            by=record.runner,
            state=_STATE_BY_STATUS.get(record.status, str(record.status)),
            waits=blocker_by_call_id.get(record.call_id),
        )
        for record in sorted(records, key=lambda record: record.opened_at_ms)
    ]
