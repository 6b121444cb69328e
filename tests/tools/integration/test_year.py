"""A year on a fast clock: an upgrade from 0.2.0, calls each day, an archive each week, a restore, a move to Kafka."""

import asyncio
import subprocess
import sys
from collections import Counter

import pytest

from epochfence.audit import open_cluster
from epochfence.audit.archive import read_decisions
from epochfence.audit.export import export
from epochfence.audit.verification.verifier import prove
from epochfence.clients import Planner, connect
from epochfence.operations.archiving.cluster import ClusterArchiver
from epochfence.operations.compaction import compact
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_cluster import ClusterImport
from epochfence.operations.importing.to_file import import_to_file
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.settings import load_settings
from tests.releases.earlier_version import VERSION_0_2_0, environment_of, unpack_commit
from tests.support.logs.file_clock import DAY_MS, FastLog
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.rotating(files="other versions and languages")

EACH_DAY, REMEMBERED_DAYS, UPGRADE, RESTORE, MOVE = 4, 90, 10, 60, 365
RELEASED_DAYS = """
import sys
from pathlib import Path
from epochfence.engine.file import decider
from epochfence.log.file.messages import Said
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Result, ToolCall
from epochfence.protocol.vocabulary import Orphans, Outcome, Policy
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_OF_EVENT

path, prefix, now_ms, ahead_ms, days, each_day = Path(sys.argv[1]), sys.argv[2], *map(int, sys.argv[3:])
decider.wall_clock_ms, decider.since_boot_ms = lambda: now_ms, lambda: now_ms - ahead_ms
processor = decider.Decider(path, prefix, Parameters(90 * 86_400_000), None)

def send(event):
    said = Said(0, INPUT_TOPICS.index(TOPIC_OF_EVENT[type(event)]), event.call_id.encode(), encode_event(event))
    return processor.decide([said]).taken[0].offset

for day in range(days):
    for name in (f"{day}/{number}" for number in range(each_day)):
        terms = 30_000, Policy.COMPENSATE, Orphans.COMPENSATE, 8, "agent", "agent", now_ms
        offset = send(ToolCall(f"c{name}", name, "charge", name.encode(), "", *terms))
        send(Result(event_id=f"r{name}", call_id=name, epoch=1, incarnation=offset, execution_id=name,
                    outcome=Outcome.SUCCESS, payload=b"receipt", source="agent", occurred_at_ms=now_ms))
    now_ms += 86_400_000
processor.close()
"""


def live(log, days, archive):
    """Returns the size of the file after each archive."""
    sizes = []
    with log:
        for day in days:
            names = [f"{day}/{number}" for number in range(EACH_DAY)]
            repeated = f"{max(0, day - REMEMBERED_DAYS + 1)}/0"
            *opened, again = log.send(*(log.tool_call(name, name.encode()) for name in (*names, repeated)))
            assert again.reason is Reason.DUPLICATE
            log.send(*(log.result(one, log.chance.randbytes(3_000)) for one in opened))
            if day % 7 == 0:
                sizes.append(log.archive(archive, REMEMBERED_DAYS).size_bytes[1])
            log.now_ms += DAY_MS
    return sizes


def backup(path, prefix, directory):
    export(open_cluster(load_settings(log=f"file:{path}", topic_prefix=prefix)), directory)
    return ImportSource(directory, prefix, lambda words: None)


def test_a_year_loses_no_call_and_repeats_none(cluster, prefix, tmp_path):
    log = FastLog(tmp_path / "log", MOVE, prefix=prefix)
    released = environment_of(unpack_commit(VERSION_0_2_0, tmp_path / "released"))
    arguments = map(str, (log.path, prefix, log.now_ms, log.ahead_ms, UPGRADE, EACH_DAY))
    subprocess.run([sys.executable, "-c", RELEASED_DAYS, *arguments], env=released, check=True)
    log.now_ms += UPGRADE * DAY_MS
    compact(log.path)
    live(log, range(UPGRADE, RESTORE), tmp_path / "archive")
    import_to_file(backup(log.path, prefix, tmp_path / "backup"), tmp_path / "restored")
    log.path = tmp_path / "restored"
    level = live(log, range(RESTORE, MOVE), tmp_path / "archive")[8:]
    # The size swings with the loose records. Without archives it would grow by 3 MB, to twice the size.
    assert max(level[-12:]) < 1.1 * max(level[:12]), level

    settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)

    async def repeat(call_id):
        async with connect(settings) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            return await planner.open("charge", call_id.encode(), call_id=call_id)

    with Sandbox(cluster, prefix, tmp_path, retention_ms=REMEMBERED_DAYS * DAY_MS).apply() as sandbox:
        ClusterImport(settings, cluster.bootstrap_servers).run(backup(log.path, prefix, tmp_path / "moved"))
        processor = sandbox.processor()
        processor.start()
        processor.wait_ready()
        archiver = ClusterArchiver(settings, cluster.bootstrap_servers, tmp_path / "on Kafka", REMEMBERED_DAYS * DAY_MS)
        assert archiver.run(log.now_ms).decision_count > 2 * EACH_DAY * (MOVE - REMEMBERED_DAYS - 1)
        assert len(asyncio.run(repeat(f"{MOVE - 80}/1")).payload) == 3_000
    moved = open_cluster(settings)
    proof = prove(moved, at_rest=False)
    assert (proof.findings, proof.unverified) == ([], [])
    decisions = [one.decision for number in moved.partitions for one in read_decisions(moved, number)]
    for verdict in Verdict.OPEN, Verdict.COMMIT:
        counted = Counter(one.call_id for one in decisions if one.verdict is verdict)
        assert counted == {f"{day}/{number}": 1 for day in range(MOVE) for number in range(EACH_DAY)}
