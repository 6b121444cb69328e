"""`audit report` and `audit what-if` on an incident that a real processor decided; its numbers are added up by hand."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from confluent_kafka.admin import AdminClient

from epochfence.audit import TimeRange, make_report, open_cluster, read_decisions, read_inputs, read_timeline
from epochfence.log.kafka.options import admin_config, reader_config
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.protocol.decisions import Decision
from epochfence.settings import Settings, load_settings
from tests.support.logs.written_log import make_topics, where
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.verbs import run_verb
from tests.support.servers.cluster import Cluster, unique_prefix
from tests.support.servers.sandbox import Sandbox

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="operations")]

CALLS = ("fenced", "twice", "unsettled", "escalated", "good")


class Incident(NamedTuple):
    """A log, and where its second half begins, in ms of the broker's clock."""

    cluster: Cluster
    prefix: str
    settings: Settings
    half_ms: int

    def audit(self, verb: str, *arguments: str) -> Any:
        return run_verb("audit", verb, *where(self.cluster, self.prefix), *arguments)

    def report(self, *arguments: str) -> Any:
        said = self.audit("report", "--json", *arguments)
        assert said.returncode == 0, said.stderr
        return json.loads(said.stdout)

    def decided(self) -> Iterator[tuple[int, Decision]]:
        archive = open_cluster(self.settings)
        for partition in archive.partitions:
            for one in read_decisions(archive, partition):
                yield one.timestamp_ms, one.decision


class Teller:
    """Says events through the command line, and waits until all of them are decided."""

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self._where = where(cluster, prefix)
        self._said = 0
        self.incarnations: dict[str, int] = {}

    def say(self, *events: dict[str, Any]) -> None:
        lines = "".join(json.dumps(event) + "\n" for event in events).encode()
        assert run_verb("send", *self._where, stdin=lines).returncode == 0
        self._said += len(events)
        read = run_verb("decisions", *self._where, "--follow", "--json", "--limit", str(self._said))
        assert read.returncode == 0
        for line in read.stdout.splitlines():
            decision = json.loads(line)
            if decision["incarnation"] is not None:
                self.incarnations[decision["call_id"]] = decision["incarnation"]

    def answer(self, kind: str, call_id: str, epoch: int, outcome: str, execution_id: str) -> dict[str, Any]:
        said = {"type": kind, "call_id": call_id, "epoch": epoch, "outcome": outcome, "execution_id": execution_id}
        payload = {"payload": "top-secret"} if outcome == "SUCCESS" else {}
        return {**said, **payload, "incarnation": self.incarnations[call_id], "source": "x"}


@pytest.fixture(scope="module")
def incident(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Incident:
    prefix = unique_prefix()
    make_topics(cluster, prefix)
    settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
    teller = Teller(cluster, prefix)
    call = {"type": "tool_call", "tool": "reserve", "timeout_ms": 600_000, "arguments": "top-secret"}
    call["orphans"] = "REPORT"
    more: dict[str, dict[str, Any]] = {"unsettled": {"orphans": "COMPENSATE"}, "escalated": {"max_epochs": 2}}
    with RunningProcessor(cluster, prefix, tmp_path_factory.mktemp("run")) as processor:
        processor.wait_ready()
        teller.say(*({**call, "call_id": name, **more.get(name, {})} for name in CALLS))
        teller.say(
            teller.answer("result", "good", 1, "SUCCESS", "g"),
            *({"type": "timeout", "call_id": name, "epoch": 1} for name in CALLS[:4]),
        )
        archive = open_cluster(settings)
        newest = [one.timestamp_ms for p in archive.partitions for one in read_decisions(archive, p)]
        half_ms = max(newest) + 1
        teller.say(
            teller.answer("compensation", "fenced", 2, "OK", "f"),
            teller.answer("compensation", "twice", 2, "OK", "t1"),
            teller.answer("compensation", "unsettled", 2, "OK", "u"),
            teller.answer("compensation", "escalated", 2, "FAILED", "e"),
        )
        teller.say(
            teller.answer("compensation", "twice", 2, "OK", "t2"),
            teller.answer("result", "fenced", 1, "SUCCESS", "late-f"),
            teller.answer("result", "unsettled", 1, "SUCCESS", "late-u"),
        )
        assert processor.stop() == 0
    return Incident(cluster, prefix, settings, half_ms)


def test_the_whole_incident(incident: Incident) -> None:
    told = incident.report()
    assert told["by_verdict_and_reason"] == {
        "OPEN": 5,
        "FENCE": 4,
        "COMMIT": 4,
        "REJECT STALE_EPOCH": 2,
        "REJECT DOUBLE_COMPENSATION": 1,
        "ESCALATE EPOCHS_EXHAUSTED": 1,
    }
    assert told["calls"]["count"] == told["calls"]["opened"] == 5
    assert told["calls"]["by_status"] == {"COMMITTED": 4, "ESCALATED": 1}
    assert told["calls"]["by_live_epoch"] == {"1": 1, "2": 3, "3": 1}
    assert (told["late_results"]["count"], told["late_results"]["by_outcome"]) == (2, {"SUCCESS": 2})
    assert told["late_results"]["unmeasured"] == 0
    assert told["orphaned_effects"]["count"] == 2
    assert {one["call_id"] for one in told["orphaned_effects"]["calls"]} == {"fenced", "unsettled"}
    assert [one["call_id"] for one in told["double_compensations"]["calls"]] == ["twice"]
    assert [one["call_id"] for one in told["unsettled"]] == ["unsettled"]
    assert [one["call_id"] for one in told["escalated"]] == ["escalated"]
    assert told["ghost_writes_of_the_last_writer"]["rejected_here"] == 2
    assert len(told["slowest"]) == 4
    assert all(one["tool"] == "reserve" for one in told["slowest"])


def test_its_durations_are_those_of_the_brokers_clock(incident: Incident) -> None:
    told = incident.report()
    at = {(d.call_id, str(d.event), d.execution_id): d.input.timestamp_ms for _, d in incident.decided()}
    late = {name: at[name, "RESULT", f"late-{name[0]}"] - at[name, "TIMEOUT", None] for name in ("fenced", "unsettled")}
    assert {one["call_id"]: one["latest_ms"] for one in told["late_results"]["calls"]} == late
    assert told["late_results"]["lateness"]["max_ms"] == max(late.values())
    took = {
        name: at[name, event, execution] - at[name, "TOOL_CALL", None]
        for name, event, execution in (
            ("good", "RESULT", "g"),
            ("fenced", "COMPENSATION", "f"),
            ("twice", "COMPENSATION", "t1"),
            ("unsettled", "COMPENSATION", "u"),
        )
    }
    assert {one["call_id"]: one["open_to_commit_ms"] for one in told["slowest"]} == took
    (waiting,) = told["escalated"]
    (since_ms,) = [ms for ms, d in incident.decided() if str(d.verdict) == "ESCALATE"]
    assert waiting["since_ms"] == since_ms
    assert waiting["for_ms"] == told["range"]["as_of_ms"] - since_ms > 0


def test_its_halves_add_up_and_are_found_by_time(incident: Incident) -> None:
    first = incident.report("--until", str(incident.half_ms))
    second = incident.report("--since", str(incident.half_ms))
    assert (first["decisions"], second["decisions"]) == (10, 7)
    assert first["by_verdict_and_reason"] == {"OPEN": 5, "FENCE": 4, "COMMIT": 1}
    assert second["calls"]["opened_before"] == 4
    assert second["late_results"]["unmeasured"] == 2
    assert second["open_to_commit"]["count"] == 0
    assert first["calls"]["by_status"] == {"COMMITTED": 1, "COMPENSATING": 4}
    history = KafkaHistory(
        0,
        AdminClient(admin_config(incident.settings, incident.cluster.bootstrap_servers)),
        reader_config(incident.settings, incident.cluster.bootstrap_servers),
    )
    topic = f"{incident.prefix}decisions"
    bounds = history.bounds(topic)
    records = list(history.read(topic, *bounds))
    for moment_ms in (0, incident.half_ms, *(record.timestamp_ms for record in records), 2**50):
        offset = history.find_offset_by_time(topic, moment_ms)
        assert [r.offset for r in records if r.offset >= offset] == [
            r.offset for r in records if r.timestamp_ms >= moment_ms
        ]
    assert history.find_offset_by_time(topic, 2**50) == bounds.high_watermark


def test_its_page_links_to_the_timelines(incident: Incident, tmp_path: Path) -> None:
    file = tmp_path / "incident.html"
    said = incident.audit("report", "--html", str(file))
    assert (said.returncode, said.stdout) == (0, b"")
    links: set[str] = set()

    class Links(HTMLParser):
        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            links.update(value or "" for name, value in attrs if name == "href")

    text = file.read_text("utf-8")
    Links().feed(text)
    assert len(links) == 5
    pages = [(tmp_path / link).read_text("utf-8") for link in links]
    assert {re.findall("<title>Call ([^<]+)", page)[0] for page in pages} == set(CALLS)
    assert "top-secret" not in text


def test_in_the_terminal(incident: Incident) -> None:
    said = incident.audit("report")
    assert (said.returncode, said.stderr) == (0, b"")
    text = said.stdout.decode()
    options = " ".join(where(incident.cluster, incident.prefix))
    assert f"  epochfence audit timeline unsettled {options}" in text.splitlines()
    assert "top-secret" not in text


def test_a_what_if_moves_one_late_result_before_its_timeout(incident: Incident) -> None:
    of = {(d.call_id, str(d.event), d.execution_id): d.input for _, d in incident.decided()}
    late, timeout = of["fenced", "RESULT", "late-f"], of["fenced", "TIMEOUT", None]
    moved = f"results:{late.partition}:{late.offset}=before:timeouts:{timeout.partition}:{timeout.offset}"
    said = incident.audit("what-if", "--move", moved, "--json")
    assert said.returncode == 0, said.stderr
    (call,) = json.loads(said.stdout)["calls_that_differ"]
    assert call["call_id"] == "fenced"
    assert (call["logged_end"]["committed_by"], call["computed_end"]["committed_by"]) == ("COMPENSATION", "RESULT")
    wrong = incident.audit("what-if", "--without", f"results:{late.partition}:99")
    assert (wrong.returncode, wrong.stdout) == (2, b"")
    ghosts = json.loads(incident.audit("what-if", "--last-writer", "--json").stdout)
    assert {one["call_id"] for one in ghosts["calls_that_differ"]} >= {"fenced", "unsettled"}
    assert ghosts["ghost_writes"]["count"] == 2


def test_from_python_and_from_files_it_is_the_same(incident: Incident, tmp_path: Path) -> None:
    directory = tmp_path / "export"
    assert incident.audit("export", str(directory)).returncode == 0
    files = run_verb("audit", "report", "--from", str(directory), "--json")
    assert files.returncode == 0, files.stderr
    archive = open_cluster(incident.settings)
    report = make_report(archive)
    assert json.loads(files.stdout) == report.to_json()
    second = make_report(archive, within=TimeRange(since_ms=incident.half_ms))
    late = second.late_results.calls[0].call.call_id
    within = TimeRange(since_ms=incident.half_ms)
    whole, part = read_timeline(archive, late), read_timeline(archive, late, within)
    assert whole is not None
    assert part is not None
    assert part.moments == tuple(m for m in whole.moments if m.timestamp_ms >= incident.half_ms)
    assert 0 < len(part.moments) < len(whole.moments)


def test_a_range_does_not_wait_for_a_transaction_that_is_open_after_it(
    cluster: Cluster, prefix: str, tmp_path: Path
) -> None:
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply().send_raw("results", [(b"in the range", None)])
        until_ms = sandbox.read("results")[0][0].timestamp_ms + 1
        producer = sandbox.transactional("unfinished")
        producer.begin_transaction()
        producer.produce(prefix + "results", b"", b"later")
        producer.flush(30)
        archive = open_cluster(load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix))
        assert [said.key for said in read_inputs(archive, 0, TimeRange(None, until_ms))] == [b"in the range"]
        producer.commit_transaction(30)  # fails if the reader has waited until the cluster aborted it
