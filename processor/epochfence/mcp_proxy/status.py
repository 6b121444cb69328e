"""`epochfence mcp status`: the open calls of fenced tools, and the machines that made them."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from epochfence.calls.call_log import NOBODY
from epochfence.clients import connect
from epochfence.clients.connections.interface import ListsCalls
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.mcp_proxy.config import read_config
from epochfence.mcp_proxy.fence.owed_calls import owed_in
from epochfence.mcp_proxy.state_directory import KeeperFiles, all_places, place_of
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.system.asyncio_compat import timeout

_LOG_S = 15.0
RUNS = "is running"
UNDONE = "is being undone"
LOOK = "a person must look"
_WITHOUT_A_KEEPER = {RUNS: "was cut off", UNDONE: "is not undone yet"}
_START_A_CLIENT = "its undo waits for the next keeper: start the client that made the call"
_STATES = {
    Status.INFLIGHT: RUNS,
    Status.COMPENSATING: UNDONE,
    Status.COMMITTED: UNDONE,
    Status.ESCALATED: LOOK,
}


class OpenCall(NamedTuple):
    """An open call. `by`: the machine that made it. Times are ms since 1970."""

    call_id: str
    tool: str
    since_ms: int
    by: str
    state: str
    waits: str | None = None
    """Its undo waits for this: a keeper, a client of its account, or a sign-in."""


class ConfigStatus(NamedTuple):
    """The state of one config: whether its keeper runs, and its open calls. `why`: the reason if the log does not
    answer."""

    config: str
    keeper_runs: bool
    calls: list[OpenCall]
    why: str | None


async def statuses(config: Path | None) -> list[ConfigStatus]:
    """The states of all configs that were used on this machine, or of one config."""
    return [await _status_of(path, place) for path, place in _configs(config)]


def _configs(config: Path | None) -> Iterator[tuple[Path, KeeperFiles]]:
    if config is not None:
        read_config(config)  # a wrong file raises UsageError
        yield config.resolve(), place_of(config)
        return
    for place in all_places():
        running = place.running()
        if running is not None and Path(running.config).exists():
            yield Path(running.config), place


async def _status_of(path: Path, place: KeeperFiles) -> ConfigStatus:
    running = place.running()
    runs = running is not None and running.is_alive
    try:
        name = read_config(path).server.name
        # The keeper reads the settings beside its config, so this must do the same.
        with contextlib.chdir(path.parent):
            async with timeout(_LOG_S):
                calls = await _in_log(name, {one.call_id: one.waits for one in owed_in(place)})
    except UsageError as error:
        return ConfigStatus(str(path), runs, [], str(error))
    except (TimeoutError, ClusterError) as error:
        calls = [
            OpenCall(one.call_id, one.tool, one.since_ms, place.keeper_name(), "is not known") for one in owed_in(place)
        ]
        return ConfigStatus(str(path), runs, calls, str(error) or "the log does not answer")
    if running is not None and not runs:
        calls = [_left_behind(one) if one.by in (place.keeper_name(), NOBODY) else one for one in calls]
    return ConfigStatus(str(path), runs, calls, None)


def _left_behind(call: OpenCall) -> OpenCall:
    """The log does not know that a keeper has ended. Nothing happens to its calls until the next one starts."""
    if call.state not in _WITHOUT_A_KEEPER:
        return call
    return call._replace(state=_WITHOUT_A_KEEPER[call.state], waits=_START_A_CLIENT)


async def _in_log(server: str, waiting: dict[str, str | None]) -> list[OpenCall]:
    def is_open(record: CallRecord) -> bool:
        return not record.closed and record.tool.startswith(f"{server}/")

    async with connect() as connection:
        if not isinstance(connection, ListsCalls):
            raise EpochfenceError("this log cannot list calls")
        records = await connection.calls(is_open)
    return [
        OpenCall(
            one.call_id,
            one.tool,
            one.opened_at_ms,
            one.runner,
            _STATES.get(one.status, str(one.status)),
            waiting.get(one.call_id),
        )
        for one in sorted(records, key=lambda one: one.opened_at_ms)
    ]
