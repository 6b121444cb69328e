"""The processor of a log in a file, one step at a time."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from socket import SO_SNDBUF, SOL_SOCKET
from typing import Any
from unittest import mock

import pytest

from epochfence.clients.connections.file import encode_record
from epochfence.engine.file import decider as decider_module
from epochfence.engine.file import server as server_module
from epochfence.engine.file.decider import Decider
from epochfence.engine.file.server import Server
from epochfence.log.file import archive_commands, messages, paths
from epochfence.log.file.messages import EventToAppend
from epochfence.log.file.paths import call_with_socket_path, open_socket, socket_path
from epochfence.protocol.admission import Parameters
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.logs.builders import call

PREFIX = "epochfence."
HOUR_MS = 3_600_000


def said(number: int, **fields: Any) -> EventToAppend:
    event = call(occurred_at_ms=decider_module.wall_clock_ms(), **fields)
    return EventToAppend(number, INPUT_TOPICS.index("tool-calls"), *encode_record(event, PREFIX))


@pytest.fixture
def decider(tmp_path: Path) -> Iterator[Decider]:
    with closing(Decider(tmp_path / "agent.epochfence", PREFIX, Parameters(), 0)) as decider:
        yield decider


@pytest.fixture
def server(decider: Decider, tmp_path: Path) -> Iterator[Server]:
    server = Server(decider, tmp_path / "agent.epochfence", None)
    yield server
    server.close()


def test_a_processor_listens_in_a_deep_folder_without_proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on macOS. Root may enter any directory, so the test checks the mode of the symlink's directory."""
    path = tmp_path / ("long" * 30) / "agent.epochfence"
    path.parent.mkdir()
    modes = []
    symlink_to = Path.symlink_to

    def record_mode(link: Path, target: Path) -> None:
        modes.append(link.parent.stat().st_mode & 0o777)
        symlink_to(link, target)

    monkeypatch.setattr(paths, "_PROC_FD_DIRECTORY", Path("/nowhere"))
    monkeypatch.setattr(Path, "symlink_to", record_mode)
    with closing(Decider(path, PREFIX, Parameters(), 0)) as decider, closing(Server(decider, path, None)):
        assert socket_path(path).stat().st_mode & 0o777 == 0o600
    assert modes == [0o700]


def test_after_a_night_without_a_processor_an_old_call_is_overdue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock of the new processor has seen only a moment of the call."""
    path = tmp_path / "agent.epochfence"
    with closing(Decider(path, PREFIX, Parameters(), 0)) as decider:
        decider.decide([said(1, timeout_ms=HOUR_MS)])
    for name in ("wall_clock_ms", "since_boot_ms"):
        clock = getattr(decider_module, name)
        monkeypatch.setattr(decider_module, name, lambda clock=clock: clock() + 12 * HOUR_MS)
    with closing(Decider(path, PREFIX, Parameters(), 0)) as decider:
        server = Server(decider, path, None)
        server._queue_timeouts(server._decider.next_due_s)
        server.close()
        assert [one.key for _, one in server._pending_events] == [b"7"]


def test_all_clients_that_wait_are_taken_at_once(server: Server, tmp_path: Path) -> None:
    with ExitStack() as clients:
        for _ in range(3):
            call_with_socket_path(tmp_path / "agent.epochfence", clients.enter_context(open_socket()).connect)
        server._accept()
        assert len(server._clients) == 3


def test_events_that_wait_are_dropped_when_their_client_is_hung_up_on(
    decider: Decider, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client does not find them in the file, and sends them again."""
    monkeypatch.setattr(server_module, "_MAX_BATCH_SIZE", 1)
    monkeypatch.setattr(server_module, "_MAX_SEND_BUFFER_BYTES", 0)
    with open_socket() as slow, open_socket() as other:
        call_with_socket_path(tmp_path / "agent.epochfence", slow.connect)
        server._accept()
        (client,) = server._clients.values()
        client.sock.setsockopt(SOL_SOCKET, SO_SNDBUF, 1)
        slow.sendall(b"".join(messages.encode_append(said(number, call_id=f"slow {number}")) for number in range(40)))
        server._service_client(client)
        assert len(server._pending_events) == 40
        call_with_socket_path(tmp_path / "agent.epochfence", other.connect)
        server._accept()
        another = server._clients[next(one for one in server._clients if one is not client.sock)]
        other.sendall(messages.encode_append(said(1, call_id="other")))
        server._service_client(another)
        while client.sock in server._clients:
            server._decide_next_batch()
        assert [one.key for _, one in server._pending_events] == [b"other"]


def test_the_last_rejections_are_logged_while_the_log_is_idle(decider: Decider) -> None:
    clock = mock.Mock(return_value=0.0)
    for partition in decider._partitions:
        partition._rejections._clock = clock
    with mock.patch("epochfence.engine.rejection_log.log") as log:
        for request_id in range(3):
            decider.decide([messages.EventToAppend(request_id, 0, b"7", b"not Avro")])
        clock.return_value = 61.0
        decider.poll_timeouts()
    assert [call.kwargs["records"] for call in log.warning.call_args_list] == [1, 2]


@pytest.mark.parametrize("command", [archive_commands.EXPIRE, archive_commands.DROP, archive_commands.SWEEP])
@pytest.mark.parametrize("arguments", [b'{"older_than_ms": 1, "newer": 1}', b"{}", b"[]", b"{"])
def test_an_archive_command_with_other_arguments_is_rejected(server: Server, command: bytes, arguments: bytes) -> None:
    with mock.patch.object(server, "_send") as send:
        server._run_archive_command(mock.Mock(), EventToAppend(1, archive_commands.ARCHIVE_COMMAND, command, arguments))
    assert b"stop the programs that use the log" in send.call_args.args[1]
