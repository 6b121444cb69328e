"""The stdio shim separates the daemon's exit code from the server's output, and notices a dead client."""

import select
from unittest.mock import Mock

import pytest

from epochfence.mcp_proxy import pipe


@pytest.mark.parametrize("split", [1, 3, 4])
def test_exit_code_is_read_wherever_the_stream_is_split(split, tmp_path, monkeypatch, capfd):
    stream = b"{}\n" + pipe.END_MARKER + b"0"
    daemon_socket = Mock(recv=Mock(side_effect=[stream[:split], stream[split:], b""]))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(pipe, "connect_to_daemon", Mock(return_value=daemon_socket))
    monkeypatch.setattr(pipe, "threading", Mock())  # the real threads read stdin and may exit the process

    assert pipe.run_pipe(tmp_path / "fence.toml") == 0
    assert capfd.readouterr() == ("{}\n", "")


class MacosPoll:
    """Reports a hangup only for the direction that the mask names. The client dies after ten polls."""

    def __init__(self, is_read_side_closed):
        self.is_read_side_closed = is_read_side_closed
        self.polls_until_death = 10

    def register(self, descriptor, mask):
        self.mask = mask

    def poll(self, timeout_ms=None):
        self.polls_until_death -= 1
        assert self.polls_until_death > -10, "the dead client was not noticed"
        if self.mask & (select.POLLIN | select.POLLHUP) and self.is_read_side_closed:
            return [(1, select.POLLHUP)]
        if self.mask & select.POLLOUT:
            return [(1, select.POLLOUT if self.polls_until_death > 0 else select.POLLHUP)]
        assert timeout_ms is not None, "this poll would block forever"
        return []


@pytest.mark.parametrize("is_read_side_closed", [False, True])
def test_pipe_exits_when_the_client_dies_on_macos_and_no_earlier(is_read_side_closed, monkeypatch):
    poll = MacosPoll(is_read_side_closed)
    monkeypatch.setattr(select, "poll", lambda: poll)
    monkeypatch.setattr(pipe, "os", Mock(_exit=Mock(side_effect=SystemExit)))

    with pytest.raises(SystemExit):
        pipe._exit_when_stdout_closes()
    assert poll.polls_until_death <= 0
