"""Added partitions move no key, also in a log of release 0.4.0. The manual's way to more partitions works."""

import asyncio
import re
import shlex
from collections import Counter

import pytest

from epochfence.audit import open_cluster, prove
from epochfence.clients import Committed, Planner, connect
from epochfence.clients.confluent import Partitioner
from epochfence.log.kafka.topic_setup import compare_topics
from epochfence.log.topics import CALL_TOPICS, load_topic_specs
from epochfence.settings import load_settings
from tests.releases.earlier_version import EarlierProcessor, unpack_commit
from tests.support.logs.written_log import where
from tests.support.markdown import section
from tests.support.processes.verbs import ROOT, run_verb, start_verb
from tests.support.servers.sandbox import Sandbox
from tests.support.servers.topic_changes import create_topic
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="operations")


def pay_all(settings, paid):
    async def pay(run):
        paid[run.call_id] += 1
        return "paid"

    async def scene():
        async with connect(settings) as connection, Planner(connection, "shop", compensated_elsewhere=True) as planner:
            return await asyncio.gather(*(planner.run(pay, call_id=f"order/{number}") for number in range(24)))

    assert all(isinstance(outcome, Committed) for outcome in asyncio.run(scene()))


def test_a_log_without_decisions_keeps_the_count_that_it_was_created_with(cluster, prefix, tmp_path):
    sandbox = Sandbox(cluster, prefix, tmp_path, partitions=1).apply()
    for name in (*CALL_TOPICS, "schemas"):
        sandbox.add_partitions(name, 2)
    assert Partitioner(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)).partition_count == 1
    assert compare_topics(sandbox.admin, sandbox.reader_config, prefix).differences == []


def test_an_old_log_grows_unevenly_and_then_moves_to_more_partitions(cluster, prefix, tmp_path):
    paid = Counter()
    settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
    with Sandbox(cluster, prefix, tmp_path).apply() as sandbox:
        sandbox.delete("schemas")  # with the pin, which 0.4.0 did not write
        create_topic(sandbox.admin, prefix + "schemas", config=load_topic_specs()["schemas"].topic_config(1))
        old = sandbox.see_to(EarlierProcessor(cluster, prefix, tmp_path, cwd=tmp_path, parent=True))
        old.package = unpack_commit("fecc13e", tmp_path / "old")
        old.start()
        old.wait_ready()
        pay_all(settings, paid)
        assert old.stop() == 0
        for name, count in zip(CALL_TOPICS, (5, 8, 7, 5, 6, 6), strict=True):
            sandbox.add_partitions(name, count)
        processors = [sandbox.processor(slot=slot, parent=True) for slot in ("blue", "green")]
        for processor in processors:
            processor.start()
        until(lambda: sorted(each.readies()[-1:] for each in processors) == [[[0, 1, 2]], [[3]]], "both decide", 90)
        pay_all(settings, paid)
        assert set(paid.values()) == {1}
        proof = prove(open_cluster(settings), at_rest=False)
        assert (proof.findings, proof.counts["calls"]) == ([], 24)
        doctor = run_verb("doctor", *where(cluster, prefix))
        assert (doctor.returncode, b"pinned to 4 partitions" in doctor.stdout) == (0, True), doctor.stdout

    steps = section((ROOT / "docs/guides/operate-kafka.md").read_text("utf-8"), "Move to more partitions")
    lines = [
        line.replace("epochfence2.", f"{prefix}2.").replace("epochfence.", prefix)
        for line in re.findall(r"`epochfence (.*?)`", steps)
    ]
    commands = ([*shlex.split(line), "--bootstrap-servers", sandbox.bootstrap] for line in lines)
    grant, create, run, publish, archive, *drain = commands
    assert f"--topic {prefix}2.decisions".encode() in run_verb(*(word for word in grant if word != "--apply")).stdout
    assert run_verb(*create).returncode == 0
    with start_verb(*run) as processor:
        try:
            assert processor.stdout.readline().endswith(b"partitions=0,1,2,3,4,5,6,7\n")
            pay_all(settings.model_copy(update={"topic_prefix": f"{prefix}2."}), paid)
            published = run_verb(*publish, "--once", "--state", str(tmp_path / "state"))
            assert published.stdout == b"published 24 records\n", published.stderr
            archived = run_verb(*(str(tmp_path / word) if word == "old-calls-2" else word for word in archive))
            assert archived.returncode == 0, archived.stderr
        finally:
            processor.terminate()
            processor.communicate()
    assert set(paid.values()) == {2}, "as the page warns, the new log does not know the old keys"
    said = [run_verb(*words) for words in drain]
    assert [(done.returncode, b"order/" in done.stdout) for done in said] == [(0, False)] * 3, said
