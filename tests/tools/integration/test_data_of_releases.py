"""What each format version has stored opens whole and goes on, on a file and on Kafka.

The release itself writes the data. Then everything stops, and this version starts in the same directory.
tests/tools/system/test_pickles_of_releases.py and test_configs_of_releases.py cover what needs no log.
"""

import json
import re
import subprocess
from collections import Counter
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from sys import executable
from unittest import mock

import pytest

from tests.releases.earlier_version import COMMIT_BY_FORMAT, EarlierProcessor, environment_of, unpack_commit
from tests.support.logs.file_log import end_processors
from tests.support.mcp_peers.mcp_client import Fence, words
from tests.support.processes.verbs import ROOT, environment
from tests.support.runner.warm_start import ColdPopen
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.rotating

PROGRAMS = ROOT / "tests" / "releases" / "stored_programs.py"
PARTITIONS = 2
FILE_PARTITIONS = 4
SETTINGS = """
store_directory = "store"
metrics_address = ""
session_timeout_ms = 6000
retention_ms = 86_400_000  # an imported file brings its own, which would be unlimited
watchdog_grace_ms = 1500
"""
SLOW_CLOCK = """
import os, time
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() - int(os.environ["DAYS_AGO"]) * 86_400 * 10**9
time.time = lambda: time.time_ns() / 10**9
"""
PROXIED_TOOLS = """
[tools.book]
timeout_s = 10
undo = "free_seat"
undo_arguments = { seat = "$.arguments.seat" }
[tools.book-order]
key = "$.arguments.order"
[tools.big]
key = "$.arguments.order"
"""


def since(first_version):
    cases = [(version, log) for version in COMMIT_BY_FORMAT if version >= first_version for log in ("file", "kafka")]
    return pytest.mark.parametrize(("version", "log"), [case for case in cases if case != (1, "file")])


class Site(ExitStack):
    """A directory with a log, and the package that is installed there."""

    def __init__(self, directory, package):
        super().__init__()
        self.directory = directory
        self.package = package
        self.variables = {"XDG_STATE_HOME": str(directory / "state"), "EPOCHFENCE_WATCHDOG_GRACE_MS": "1500"}
        self.processor = None
        self.callback(self.stop_processors)

    def use_file(self):
        self.place = {"EPOCHFENCE_LOG": f"file:{self.directory / 'log'}"}

    def use_kafka(self, cluster, prefix):
        self.place = {"EPOCHFENCE_BOOTSTRAP_SERVERS": cluster.bootstrap_servers}
        self.variables["EPOCHFENCE_TOPIC_PREFIX"] = prefix
        self.processor = EarlierProcessor(cluster, prefix, self.directory, parent=True)
        self.sandbox = Sandbox(cluster, prefix, self.directory, partitions=PARTITIONS)
        (self.directory / "epochfence.toml").write_text(SETTINGS)

    def start_processor(self, *options):
        """On a file, a client starts it."""
        if self.processor:
            self.command("topics", "apply", *options)
            self.processor.package = self.package
            self.processor.start()
            self.processor.wait_ready()

    def stop_processors(self):
        if self.processor:
            self.processor.__exit__(None, None, None)
        for path in (*self.directory.glob("log"), *self.directory.glob("from-*/log")):
            end_processors(path)

    def upgrade(self):
        self.stop_processors()
        self.package = Path(environment()["PYTHONPATH"].split(":")[0])
        self.start_processor()

    def run(self, *arguments, folder="", **variables):
        place = {} if "EPOCHFENCE_LOG" in variables else self.place
        variables = environment_of(self.package) | self.variables | place | variables
        command = [executable, *map(str, arguments)]
        done = subprocess.run(command, env=variables, cwd=self.directory / folder, capture_output=True, timeout=120)
        assert done.returncode == 0, (done.stdout + done.stderr).decode()
        return done.stdout

    def command(self, *arguments, **options):
        return self.run("-m", "epochfence", *arguments, **options)

    def read_json(self, *arguments, **options):
        return [json.loads(line) for line in self.command(*arguments, "--json", **options).splitlines()]

    def take_effects(self, folder=""):
        """Return what the backend has seen since the last time. An undo may run twice, so it counts once."""
        path = self.directory / folder / "effects"
        effects = Counter(path.read_text().splitlines())
        path.unlink()
        return sorted(effect for effect, count in effects.items() for _ in range(1 if "undo" in effect else count))


@pytest.fixture(scope="module")
def unpack(tmp_path_factory):
    return cache(lambda version: unpack_commit(COMMIT_BY_FORMAT[version], tmp_path_factory.mktemp("release")))


@pytest.fixture
def site(request, unpack, version, log, tmp_path):
    with Site(tmp_path, unpack(version)) as site:
        if log == "file":
            site.use_file()
        else:
            site.use_kafka(request.getfixturevalue("cluster"), request.getfixturevalue("prefix"))
        yield site


def list_expected_effects(version, parts):
    effects = {
        "planner": ["do new", "do new stuck"],
        "file_journal": ["do file new", "undo file running"],
        "sql_journal": ["do sql new", "undo sql running"],
        "view": ["refuse an old token"],
        "fence": ["do new key", "undo agent running", "undo step"],
    }
    effects["fence"].append("undo with CallIdentity FindingKind" if version >= 3 else "undo with dict str")
    return sorted(effect for part in parts for effect in effects[part])


def assert_contains(new, old):
    """A later version may print more fields, also in a nested object."""
    for field, value in old.items():
        if isinstance(value, dict):
            assert_contains(new[field], value)
        else:
            assert new[field] == value, field


def start_client(proxy, package):
    """PYTHONPATH is part of a client's account, so the package is replaced in place, as pip does it."""
    installed = proxy.folder / "installed"
    installed.unlink(missing_ok=True)
    installed.symlink_to(package)
    with mock.patch("subprocess.Popen", ColdPopen):  # a preloaded interpreter would keep the old package
        return proxy.client(PYTHONPATH=str(installed))


def crash_the_proxy(proxy, package):
    """Return the answer of a call with a key. Another call is still running when the daemon is killed."""
    with start_client(proxy, package) as client:
        booked = words(client.call("book-order", seat="kept", order="o1"))
        client.call("big", size=1_000_000, order="large")  # too large for the log, so the state directory has it
        client.begin("book", seat="owed", say_when="never")
        until(lambda: "owed" in proxy.held(), "the seat to be taken")
        proxy.kill_daemon()
    return booked


def assert_the_proxy_resumes(proxy, package, booked):
    with start_client(proxy, package) as client:
        assert words(client.call("book-order", seat="kept", order="o1")).partition("[epochfence]")[0] == booked
        assert len(client.call("big", size=1_000_000, order="large")["structuredContent"]["data"]) == 1_000_000
        client.call("book-order", seat="new", order="o2")
        until(lambda: proxy.held() == ["kept", "new"], "the undo")
    assert proxy.done().count("big 1000000") == 1
    proxy.kill_daemon()


def restore_and_undo_the_agents_call(site, copy, log):
    """The calls that were running in a release's copy are escalated, and undone only on request."""
    listed = site.command("import", copy, EPOCHFENCE_LOG=log).decode().splitlines()
    escalated = dict(line.split("\t")[1:] for line in listed if line.startswith("escalated"))
    assert {"file", "sql"} <= escalated.keys()
    selected = site.read_json("resolve", "--cause", "restore", EPOCHFENCE_LOG=log)
    assert {call["call_id"] for call in selected} == set(escalated.values())
    if "hang" in escalated:  # unless it had timed out before the copy
        site.command("resolve", escalated["hang"], EPOCHFENCE_LOG=log)


@since(1)
def test_programs_go_on_with_their_log_journals_stores_and_copies(site, version, log, database):
    parts = ["planner", "file_journal", "sql_journal", "view", *(["fence"] if version >= 2 else [])]
    copies = {"export": ("audit", "export"), **({"backup": ("backup",)} if version >= 9 else {})}
    has_proxy = version >= 2
    has_watch = version >= 3
    has_publisher = version >= 3 and log == "kafka"
    publish = ("publish", "--once", "--state", "published", *(["--decisions"] if version >= 7 else []))
    proxy = site.enter_context(Fence(site.directory, PROXIED_TOOLS, **site.variables, **site.place))

    def list_alerts():
        return [alert["call_id"] for alert in site.read_json("watch", "--once", "--state", "watched")]

    def assert_resumes(parts, folder="", **variables):
        printed = site.run(PROGRAMS, "resume", version, *parts, folder=folder, DATABASE_URL=database, **variables)
        replays = {name: answer for name, answer in json.loads(printed).items() if not name.endswith("new")}
        assert replays.items() <= written.items()
        assert site.take_effects(folder) == list_expected_effects(version, parts)

    # The release writes.
    site.start_processor("--partitions", PARTITIONS)
    booked = crash_the_proxy(proxy, site.package) if has_proxy else None
    written = json.loads(site.run(PROGRAMS, "write", version, *parts, DATABASE_URL=database))
    assert [effect for effect in site.take_effects() if "undo" in effect] == []
    if has_watch:
        assert list_alerts() == ["old stuck"]
    if has_publisher:
        site.command(*publish)
    decisions = site.read_json("decisions")
    for folder, command in copies.items():
        site.command(*command, folder)

    # This version reads every decision, and goes on.
    site.upgrade()
    now = {(one["call_id"], one["seq"]): one for one in site.read_json("decisions")}
    for old in decisions:
        assert_contains(now[old["call_id"], old["seq"]], old)
    assert_resumes(parts)
    if has_proxy:
        assert_the_proxy_resumes(proxy, site.package, booked)
    if has_watch:
        # Before format 10, the file does not say which receivers have heard.
        assert list_alerts() == (["old stuck", "new stuck"] if version < 10 else ["new stuck"])
    if has_publisher:
        site.command(*publish)
        outcomes = [json.loads(record.value) for partition in site.sandbox.read("outcomes") for record in partition]
        assert [one["outcome"] for one in outcomes if one["call_id"] in ("done", "new")] == ["done", "done"]
        assert [one["outcome"] for one in outcomes if one["call_id"].startswith("step/chat/")][-1] == "undone"
    site.command("audit", "verify")
    if log == "kafka":
        assert any((site.directory / "store").iterdir())
        assert not re.search("the store|the table is", site.processor.stderr.read_text()), "it was not loaded as it is"

    # It also goes on from each copy, which the upgrade has not touched.
    for copy in copies:
        folder = site.directory / f"from-{copy}"
        folder.mkdir()
        restored = f"file:{folder / 'log'}"
        restore_and_undo_the_agents_call(site, copy, restored)
        assert_resumes([part for part in parts if part in ("planner", "fence")], folder, EPOCHFENCE_LOG=restored)
        site.command("audit", "verify", EPOCHFENCE_LOG=restored)


@since(3)
def test_an_archive_is_continued(site, log):
    """The release orders 20 and 10 days ago, on a file. Kafka keeps these times when it imports the records."""
    past = f"file:{site.directory / 'log'}"
    (site.directory / "clock").mkdir()
    (site.directory / "clock" / "sitecustomize.py").write_text(SLOW_CLOCK)
    slow = {"PYTHONPATH": f"{site.package}:{site.directory / 'clock'}", "EPOCHFENCE_LOG": past}
    for order, days_ago in (("first", "20"), ("second", "10")):
        site.run(PROGRAMS, "write", 3, "order", ORDER=order, DAYS_AGO=days_ago, **slow)
        site.stop_processors()
    if log == "kafka":
        site.command("audit", "export", "export", EPOCHFENCE_LOG=past)
        site.command("topics", "apply", "--partitions", FILE_PARTITIONS)
        site.command("import", "export")
    site.start_processor()
    archive = ("archive", "archive", "--apply", *(["--trust-clock"] if log == "file" else []))

    def list_calls(*arguments):
        return sorted(call["call_id"] for call in site.read_json("audit", "find", "--since", "30d", *arguments))

    site.run(PROGRAMS, "write", 3, "order", ORDER="today")
    site.command(*archive, "--older-than", "15d")
    site.upgrade()
    assert list_calls("--from", "archive") == ["first"]
    for order in ("today", "upgraded"):
        site.run(PROGRAMS, "resume", 3, "order", ORDER=order)
    assert site.take_effects() == ["do first", "do second", "do today", "do upgraded"]
    site.command(*archive, "--older-than", "5d")
    assert list_calls("--from", "archive") == ["first", "second"]
    assert list_calls() == ["first", "second", "today", "upgraded"]
    site.command("audit", "verify")
