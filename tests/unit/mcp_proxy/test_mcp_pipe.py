"""The stdio shim separates the daemon's exit code from the server's output."""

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
