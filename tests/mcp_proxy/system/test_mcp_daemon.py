"""When the daemon leaves, in virtual time: never with a client inside, or before its door."""

import asyncio
import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy import daemon as module
from epochfence.mcp_proxy.config import Config, parse_config
from epochfence.mcp_proxy.daemon import IDLE_TIMEOUT_S, Daemon
from epochfence.mcp_proxy.fence import undo_sessions
from epochfence.mcp_proxy.fence.undo_sessions import UndoSessionPool
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.servers import Handshake, create_server
from epochfence.mcp_proxy.transport.session import PassThrough, ServerGoneError, Session
from epochfence.testing import run
from tests.support.mcp_peers import mcp_server
from tests.support.processes.verbs import environment

CONFIG = '[server]\nname = "seats"\ncommand = ["seats"]\n'


class NothingOwed:
    """A fence that has nothing to do."""

    is_idle = True

    def __init__(self) -> None:
        self._left = asyncio.Event()

    async def run(self) -> None:
        await self._left.wait()

    def stop(self) -> None:
        self._left.set()


class Hosting(Daemon):
    """Its clients stay for ten minutes."""

    served = 0

    async def _load_fence(self) -> NothingOwed:  # type: ignore[override]
        return NothingOwed()

    async def _serve_client(self, client_socket: socket.socket) -> None:
        self.served += 1
        await asyncio.sleep(600)
        client_socket.close()


def door_of(folder: Path) -> socket.socket:
    door = socket.socket(socket.AF_UNIX)
    door.bind(str(folder / "door"))
    door.listen()
    door.setblocking(False)
    return door


def come_in(folder: Path) -> socket.socket:
    link = socket.socket(socket.AF_UNIX)
    link.connect(str(folder / "door"))
    return link


def test_a_client_that_comes_in_the_last_second_of_the_idle_minute_is_served(tmp_path: Path) -> None:
    async def scene() -> None:
        loop = asyncio.get_running_loop()
        daemon = Hosting(
            tmp_path / "config.toml", parse_config(CONFIG, tmp_path), DaemonFiles(tmp_path / "place").create()
        )
        living = asyncio.create_task(daemon.run(door_of(tmp_path)))
        await asyncio.sleep(IDLE_TIMEOUT_S - 0.5)
        with come_in(tmp_path):
            await living
        assert daemon.served == 1
        assert loop.time() > 600 + IDLE_TIMEOUT_S

    run(scene())


def test_a_client_that_waits_before_the_door_when_no_other_can_come_is_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    links: list[socket.socket] = []
    is_taken = module.try_lock

    def come_first(lock: object) -> bool:
        if not links:
            links.append(come_in(tmp_path))
        return is_taken(lock)  # type: ignore[arg-type]

    monkeypatch.setattr(module, "try_lock", come_first)

    async def scene() -> None:
        daemon = Hosting(
            tmp_path / "config.toml", parse_config(CONFIG, tmp_path), DaemonFiles(tmp_path / "place").create()
        )
        await daemon.run(door_of(tmp_path))
        assert daemon.served == 1
        assert asyncio.get_running_loop().time() > 600 + IDLE_TIMEOUT_S

    run(scene())
    links[0].close()


# ---- a session without a client, with a real server ---------------------------------------------------------------

SERVER = Path(mcp_server.__file__)


def serving(folder: Path) -> Config:
    """The config of a server whose effects are in this folder."""
    command = [sys.executable, str(SERVER), str(folder)]
    return parse_config(f'[server]\nname = "seats"\ncommand = {json.dumps(command)}\n', folder)


def meet(care: UndoSessionPool, config: Config) -> UndoSessionPool:
    """A client has connected."""
    greeting = Handshake(environment(), ".")
    care.register_client(
        config.server, "ada", greeting, Session(create_server(config.server, greeting), PassThrough(), None)
    )
    return care


STARTS_LATER = """
import os, sys
if os.path.exists(sys.argv[3]):
    os.execv(sys.executable, [sys.executable, *sys.argv[1:3]])
sys.stdin.readline()
if sys.argv[4]:
    print(sys.argv[4], flush=True)
    sys.stdin.readline()
    print(sys.argv[4].replace("epochfence-1", "epochfence-2"), flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize(
    ("says", "raises"),
    [
        ('{"jsonrpc": "2.0", "id": "epochfence-1", "error": {"code": 1, "message": "away"}}', EpochfenceError),
        ('{"jsonrpc": "2.0", "method": "notifications/message", "params": {}}', TimeoutError),
        ("", ServerGoneError),
    ],
    ids=["it refuses", "it hangs", "it ends"],
)
def test_a_server_that_does_not_begin_is_asked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, says: str, raises: type[Exception]
) -> None:
    async def scene() -> None:
        command = [sys.executable, "-c", STARTS_LATER, str(SERVER), str(tmp_path / "data"), str(tmp_path / "up"), says]
        config = parse_config(f'[server]\nname = "seats"\ncommand = {json.dumps(command)}\n', tmp_path)
        care = meet(UndoSessionPool(config.server), config)
        if raises is TimeoutError:
            monkeypatch.setattr(undo_sessions, "_HANDSHAKE_TIMEOUT_S", 1)
        with pytest.raises(raises):
            await care.get_session("ada")
        monkeypatch.undo()
        (tmp_path / "up").touch()
        session = await care.get_session("ada")
        assert (await session.call_tool("free_seat", {"seat": "1"})).result["content"][0]["text"] == "free"
        await session.close()

    asyncio.run(scene())


def test_an_owed_undo_runs_on_the_server_that_the_config_names_now(tmp_path: Path) -> None:
    async def scene() -> None:
        care = meet(UndoSessionPool(serving(tmp_path / "old").server), serving(tmp_path / "old"))
        await (await care.get_session("ada")).call_tool("free_seat", {"seat": "1"})
        session = await meet(care, serving(tmp_path / "new")).get_session("ada")
        assert session is await care.get_session("ada")
        await session.call_tool("free_seat", {"seat": "2"})
        assert mcp_server.done(tmp_path / "old")[-1] == "free 1"
        assert mcp_server.done(tmp_path / "new")[-1] == "free 2"
        await care.close()

    asyncio.run(scene())


def test_a_socket_outside_a_long_path_leaves_no_directory_behind(tmp_path: Path) -> None:
    place, config = DaemonFiles(tmp_path / ("long" * 30)).create(), tmp_path / "config.toml"
    with place.open_socket(config) as killed:
        first = Path(killed.getsockname()).parent
    door = place.open_socket(config)
    second = Path(door.getsockname()).parent
    assert (first.exists(), second.exists()) == (False, True)

    async def scene() -> None:
        await Hosting(config, parse_config(CONFIG, tmp_path), place).run(door)

    run(scene())
    assert (second.exists(), place.directory.exists()) == (False, True)


def test_the_first_client_does_not_wait_for_the_import_of_the_logs_clients() -> None:
    program = f"import sys, {module.__name__}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], env=environment(), text=True).split()
    assert not {"epochfence.clients.planner", "confluent_kafka"} & set(loaded)
