"""The console in Chromium, on a small file.

tests/tools/integration/test_console_at_scale.py has large logs, and Kafka.
"""

import re
import shlex
import shutil
import subprocess

import httpx
import pytest

from tests.support.contract.console import ConsoleScenes, Site, follow, list_orders, run_console
from tests.support.logs.file_clock import FastLog
from tests.support.logs.outage_log import OutageLog
from tests.support.processes.verbs import command_line, environment, start_verb
from tests.support.waiting import until


class TestOnAFile(ConsoleScenes):
    @pytest.fixture(scope="class")
    def site(self, tmp_path_factory):
        path = tmp_path_factory.mktemp("shop") / "shop.epochfence"
        return Site(OutageLog(path, 1_000), ["--log", f"file:{path}"])

    def test_the_command_of_a_bar_resolves_the_calls_of_that_bar(self, page):
        follow(page, page.locator("figure", has=page.get_by_text("Escalations", exact=True)).locator("a").first)
        orders = list_orders(page)
        follow(page, page.get_by_role("link", name="Show these calls in the charts"))
        assert page.locator("#waiting .causes td.number a").inner_text() == str(len(orders)) == "20"
        command = page.locator("#waiting code.command").text_content()
        script = command.replace("epochfence", shlex.join(command_line()), 1)
        dry_run = subprocess.check_output(["sh", "-c", f"{script} --json"], env=environment(), text=True)
        assert {int(order) for order in re.findall(r"chat-(\d+)", dry_run)} == set(orders)


@pytest.mark.parametrize("how", ["moved", "overwritten"])
def test_the_console_and_watch_notice_that_their_file_is_another(tmp_path, how):
    path, other = tmp_path / "shop.epochfence", tmp_path / "other.epochfence"
    with FastLog(path) as log:
        log.calls(["before"])
    OutageLog(other, 36)
    options = ["--log", f"file:{path}"]
    with (
        start_verb("watch", *options) as watcher,
        run_console(options) as address,
        httpx.Client(base_url=address, timeout=60, trust_env=False) as client,
    ):
        try:
            assert b"watching" in watcher.stderr.readline()
            until(lambda: "Calls by outcome" in client.get("/").text, "the counts")
            assert client.get("call?id=before").status_code == 200
            if how == "moved":
                path.rename(tmp_path / "old.epochfence")
                until(lambda: "It is not known whether a call needs a person" in client.get("/").text, "the notice")
                assert "The log cannot be read" in client.get("waiting").text
                other.rename(path)
            else:
                shutil.copyfile(other, path)
            assert how.encode() in watcher.communicate(timeout=60)[1]
            assert watcher.returncode == 4
        finally:
            watcher.kill()
        until(lambda: "escalated 60" in client.get("/").text, "the new log's calls")
        until(lambda: "60 calls need a person" in client.get("/").text, "the new log's escalations")
        assert "The log was moved or replaced" in client.get("/").text
        assert client.get("call?id=before").status_code == 404
