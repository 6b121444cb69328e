"""`epochfence audit export` of the log of a real processor, and its files audited with no cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fastavro
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.audit.export import export
from epochfence.audit.export_source import ExportSource
from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.verification.verifier import prove
from epochfence.log.kafka.options import admin_config
from epochfence.settings import load_settings
from tests.support.independent.murmur2 import partition_of
from tests.support.logs.written_log import make_topics, where
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.sending import send_and_wait
from tests.support.processes.verbs import run_verb, start_verb
from tests.support.servers.cluster import Cluster, unique_prefix

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="operations")]

HOME = partition_of(b"c0", 4)
ROUNDS = 4
CALLS = 40
ROUND = CALLS * 2
"""Events in a round."""


class Log:
    """A prefix with a processor on it."""

    def __init__(self, cluster: Cluster, prefix: str, processor: RunningProcessor) -> None:
        self.cluster, self.prefix, self.processor = cluster, prefix, processor
        self.settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)

    def archive(self) -> ClusterSource:
        return ClusterSource(self.settings, self.cluster.bootstrap_servers)

    def wait_decided(self, count: int) -> None:
        follower = run_verb("decisions", *where(self.cluster, self.prefix), "--follow", "--limit", str(count))
        assert follower.returncode == 0

    def audit(self, verb: str, *arguments: str | Path) -> Any:
        return run_verb("audit", verb, *where(self.cluster, self.prefix), *map(str, arguments))


def round_of_events(number: int) -> list[dict[str, Any]]:
    """Calls, half of which are fenced and answered late."""
    call = {"type": "tool_call", "tool": "reserve", "timeout_ms": 3_600_000, "arguments": "top-secret"}
    events: list[dict[str, Any]] = [{**call, "call_id": f"c{number * CALLS + n}"} for n in range(CALLS)]
    late = [f"c{number * CALLS + n}" for n in range(0, CALLS, 2)]
    events += [{"type": "timeout", "call_id": call_id, "epoch": 1} for call_id in late]
    said = {"incarnation": 0, "execution_id": "x", "outcome": "SUCCESS", "payload": "top-secret"}
    events += [{"type": "result", "call_id": call_id, "epoch": 1, **said} for call_id in late]
    return events


@pytest.fixture(scope="module")
def log(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    prefix = unique_prefix()
    make_topics(cluster, prefix)
    with RunningProcessor(cluster, prefix, tmp_path_factory.mktemp("run")) as processor:
        processor.wait_ready()
        for number in range(ROUNDS):  # each in transactions of its own, or a range of time might hold all of them
            send_and_wait(cluster, prefix, round_of_events(number))
        yield Log(cluster, prefix, processor)


def offline(verb: str, *arguments: str | Path) -> Any:
    return run_verb("audit", verb, *map(str, arguments))


def test_an_export_says_of_itself_what_the_cluster_says(log: Log, tmp_path: Path) -> None:
    directory = tmp_path / "all"
    said = log.audit("export", directory)
    assert (said.returncode, said.stderr) == (0, b"")
    here, there = log.audit("verify"), offline("verify", "--from", directory)
    assert there.returncode == 0
    assert b"a possible success was rejected" in there.stderr, "most results here have a wrong incarnation"
    assert there.stdout == here.stdout
    assert offline("verify", "--workers", "2", "--from", directory).stdout == here.stdout
    assert said.stdout.decode().splitlines()[1:] == [
        line.replace(" at seq ", " to seq ")
        for line in here.stdout.decode().splitlines()
        if line.startswith(("chain", "  decisions ", "  inputs "))
    ]
    cluster_tells, files_tell = (
        run("timeline", "c0", "--json", *more) for run, more in ((log.audit, ()), (offline, ("--from", directory)))
    )
    assert files_tell.stdout == cluster_tells.stdout
    assert len(json.loads(files_tell.stdout)["moments"]) == 3
    with (directory / "decisions" / f"{HOME}.avro").open("rb") as file:
        assert [one["value"]["seq"] for one in fastavro.reader(file)][:3] == [1, 2, 3]


def test_an_incident_by_time(log: Log, tmp_path: Path) -> None:
    told = json.loads(log.audit("timeline", f"c{2 * CALLS}", "--json").stdout)
    since, until = told["moments"][0]["timestamp_ms"], told["moments"][-1]["timestamp_ms"] + 1
    directory = tmp_path / "incident"
    assert log.audit("export", directory, "--since", str(since), "--until", str(until)).returncode == 0
    proof = prove(ExportSource(directory))
    assert proof.findings == []
    assert not proof.complete
    assert 3 <= proof.counts["decisions"] < ROUNDS * ROUND
    assert proof.counts["decisions"] == proof.counts["inputs"]
    there = json.loads(offline("timeline", f"c{2 * CALLS}", "--json", "--from", directory).stdout)
    assert there == {**told, "lacks": "the last decisions of the log are missing"}


def test_an_export_while_the_processor_writes_is_sound(log: Log, tmp_path: Path) -> None:
    rounds = range(ROUNDS, ROUNDS + 20)
    sender = start_verb("send", *where(log.cluster, log.prefix))
    assert sender.stdin is not None
    for number in rounds:
        sender.stdin.write("".join(json.dumps(event) + "\n" for event in round_of_events(number)).encode())
    sender.stdin.close()
    sizes = []
    for number in range(4):
        export(log.archive(), tmp_path / str(number))
        for archive in (ExportSource(tmp_path / str(number)), log.archive()):
            proof = prove(archive, at_rest=False)
            assert proof.findings == []
            assert proof.complete
            sizes.append(proof.counts["decisions"])
    assert sender.wait(60) == 0
    assert sizes == sorted(sizes)
    log.wait_decided(ROUNDS * ROUND + len(rounds) * ROUND)


# ---- from here on records are deleted: this is last -------------------------------------------------------------


def test_decisions_that_were_deleted_at_the_front_are_verified_in_part(log: Log, tmp_path: Path) -> None:
    admin = AdminClient(admin_config(log.settings, log.cluster.bootstrap_servers))
    cut = TopicPartition(f"{log.prefix}decisions", HOME, 25)
    admin.delete_records([cut])[cut].result(timeout=60)
    part = log.audit("verify")
    assert part.returncode == 1
    assert f"{log.prefix}decisions[{HOME}] is verified after seq " in part.stderr.decode()
    assert part.stdout.decode().splitlines()[-1] == "VERIFIED IN PART"
    directory = tmp_path / "left"
    export(log.archive(), directory)
    there = offline("verify", "--from", directory)
    assert (there.returncode, there.stdout) == (1, part.stdout)
