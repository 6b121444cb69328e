"""`serve`, the console and `check_tools` on an encrypted log, before and after an erasure."""

import httpx
import pytest

from epochfence import Fence, fenced
from epochfence.settings import load_settings
from epochfence.testing.tool_checks import check_tools
from tests.support.contract.console import fetch, run_console
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import run_verb
from tests.support.servers.serve import Backend, Served
from tests.support.waiting import until

MARK = "ZQMARK"


@pytest.fixture
def settings(tmp_path):
    yield load_settings(log=f"file:{tmp_path / 'log'}", keyring=str(tmp_path / "keyring"))
    end_processors(tmp_path / "log")


def test_serve_and_the_console_forget_an_erased_tenant_while_they_run(tmp_path, settings):
    (tmp_path / "settings.toml").write_text(f'log = "{settings.log}"\nkeyring = "{settings.keyring}"')
    options = "--config", str(tmp_path / "settings.toml")
    with (
        Backend(tmp_path) as backend,
        Served(backend.write_config(tmp_path / "tools.toml", settle_s=1), EPOCHFENCE_CONFIG=options[1]) as served,
    ):
        for tenant in "acme", "birch":
            for _ in range(2):
                assert served.put("7", tenant=tenant, order=MARK + tenant).json()["answer"] == {"order": MARK + tenant}
        served.put("8", tenant="acme", order=f"{MARK}-lost", fault="lost", timeout_ms=1000)
        assert served.settle("8", tenant="acme")["outcome"] == "undone"
        assert backend.list_effects() == [MARK + "acme", MARK + "birch"]
        with run_console(options) as console:

            def shows(tenant):
                return f"{MARK}{tenant}" in fetch(httpx.URL(console).join(f"find?text={MARK}&anywhere=1"))

            until(lambda: shows("acme"), "the console finds a value")
            assert run_verb("erase", "--tenant", "acme", "--apply", *options).returncode == 0
            until(lambda: shows("birch") and not shows("acme"), "the console has only the other tenant's value")
        for call_id in "7", "9":
            assert served.put(call_id, tenant="acme", order=MARK + "acme").status_code == 410
        assert served.client.get("/v1/calls/7?tenant=acme").status_code == 410
        assert served.settle("7", tenant="birch")["outcome"] == "done"
        assert served.client.get("/ready").status_code == 200
        (tmp_path / "keyring").rename(tmp_path / "moved")
        until(lambda: served.client.get("/ready").status_code == 503, "it is not ready without its keyring")
        assert not any(MARK.encode() in path.read_bytes() for path in tmp_path.glob("log*") if path.is_file())
    assert MARK not in served.output


def test_check_tools_reads_encrypted_calls(settings):
    def declare(key):
        @fenced(undo=lambda undo: None, key=key, shared=False)
        def book(seat: str, row: str) -> None: ...

        return book

    with Fence.start([book := declare("seat")], connection=settings, tenant=lambda: "acme"):
        book("12", "B")
    check = check_tools([declare("seat")], connection=settings)
    assert (check.calls, check.problems, check.cautions) == (1, [], [])
    assert "key=" in str(check_tools([declare("row")], connection=settings))
    assert "encrypted" in str(check_tools([declare("seat")], connection=settings.log))
