"""Where the proxy puts a log with a relative path."""

import pytest

from epochfence.mcp_proxy.client_environment import build_daemon_environment


@pytest.mark.parametrize(
    ("folders", "file", "chosen"),
    [(["config"], None, "config"), (["config", "client"], None, "client"), (["config", "client"], "config", "config")],
)
def test_a_log_is_beside_the_config_if_it_is_there_or_can_only_be_there(tmp_path, monkeypatch, folders, file, chosen):
    (tmp_path / "client").mkdir()
    for folder in folders:
        (tmp_path / folder / "logs").mkdir(parents=True)
    if file:
        (tmp_path / file / "logs/a").touch()
    monkeypatch.chdir(tmp_path / "client")
    monkeypatch.setenv("EPOCHFENCE_LOG", "file:logs/a")
    address = build_daemon_environment(tmp_path / "config/store.toml")["EPOCHFENCE_LOG"]
    assert tmp_path / "config" / address.removeprefix("file:") == tmp_path / chosen / "logs/a"
