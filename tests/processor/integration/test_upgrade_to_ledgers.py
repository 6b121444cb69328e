"""A running system goes from 0.2.0 to rules 4. On Kafka, programs of 0.2.0 go on beside the ledgers."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from epochfence.clients import blocking, connect
from epochfence.clients.ledgers import Ledgers, LedgersUnavailableError
from epochfence.settings import load_settings
from tests.releases.earlier_version import VERSION_0_2_0, environment_of, unpack_commit
from tests.releases.rolling_upgrade import SOME_CALLS, agent, restart, rules_of, slot
from tests.support.logs.file_log import address, end_processors, proof_of
from tests.support.processes.verbs import run_verb
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.rotating(files="other versions and languages")

NAMES = [f"ledger-{number}" for number in range(8)]
OLD_VIEW = """
import asyncio, json, sys
from sqlalchemy import create_engine
from epochfence.clients import Decisions, connect

async def main():
    seen = []
    def handler(database, found):
        seen.append([found.decision.call_id, found.decision.verdict, found.decision.status])
    async with connect() as connection:
        await Decisions(connection).apply(create_engine("sqlite:///view.db"), handler, view="old", follow=False)
    print(json.dumps(seen))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpack_commit(VERSION_0_2_0, tmp_path_factory.mktemp("released"))


def old(released, folder, variables, *arguments):
    """Run Python with the package of 0.2.0."""
    variables = environment_of(released) | variables
    return subprocess.run(
        [sys.executable, *arguments], env=variables, cwd=folder, capture_output=True, text=True, timeout=120
    )


def append_to_all(settings, body):
    """Returns the entries of each ledger after the append, as a new client reads them."""

    async def scene():
        async with connect(settings) as connection:
            ledgers = Ledgers(connection, "test", answer_timeout_ms=60_000)
            heads = [await ledgers.append(name, body) for name in NAMES]
            return [[entry.body for entry in await ledgers.entries(head)] for head in heads]

    return asyncio.run(scene())


def assert_old_readers_see_the_calls(released, folder, variables, ended):
    """`ended` has the outcome of every call. No ledger may have a status or a verdict of a call."""

    def read(*arguments):
        said = old(released, folder, variables, *arguments)
        assert said.returncode == 0, said.stderr
        return said.stdout

    rows = [json.loads(line) for line in read("-m", "epochfence", "table", "--json").splitlines()]
    assert {row["call_id"] for row in rows if row["status"] != "UNRECOGNIZED"} == set(ended)
    assert {row["tool"] for row in rows if row["status"] == "UNRECOGNIZED"} == {"(a ledger, not a call)"}
    assert read("-m", "epochfence", "table", "--standing", "--json") == ""
    assert "UNRECOGNIZED" in read("-m", "epochfence", "decisions")
    seen = json.loads(read("-c", OLD_VIEW))
    assert {call_id for call_id, verdict, _ in seen if verdict == "COMMIT"} == set(ended)
    assert {call_id for call_id, _, status in seen if status is not None} == set(ended)
    assert not any("\0" in call_id for call_id, _, _ in seen), "PostgreSQL could not store it"
    assert set(ended.values()) == {"Committed", "Compensated"}


def test_a_cluster_gets_ledgers_while_an_old_agent_calls_tools(cluster, prefix, released, tmp_path):
    where = {"EPOCHFENCE_BOOTSTRAP_SERVERS": cluster.bootstrap_servers, "EPOCHFENCE_TOPIC_PREFIX": prefix}
    settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox, ExitStack() as stack:
        made = old(released, tmp_path, where, "-m", "epochfence", "topics", "apply", "--partitions", "2")
        assert made.returncode == 0, made.stderr
        slots = [slot(name, sandbox) for name in ("red", "green")]
        for processor in slots:
            restart(processor, released)
        running = stack.enter_context(agent("old", tmp_path, sandbox.bootstrap, prefix, environment_of(released)))
        for processor in (None, *slots):  # both old, one of each, both new and held
            if processor is not None:
                restart(processor, None, rules_version=2)
            running.wait_for(SOME_CALLS)
            with pytest.raises(LedgersUnavailableError, match="under rules 2"):
                append_to_all(settings, b"too early")
        for processor in slots:
            restart(processor, None)
        assert append_to_all(settings, b"first") == [[b"first"]] * len(NAMES)
        restart(slots[0], None, rules_version=2)  # the setting cannot take a partition back
        assert append_to_all(settings, b"second") == [[b"first", b"second"]] * len(NAMES)
        running.wait_for(SOME_CALLS)
        ended = running.stop()
        assert rules_of(sandbox) == {4}
        for processor in slots:
            assert processor.stop() == 0
        assert_old_readers_see_the_calls(released, tmp_path, where, ended)
        verified = run_verb("audit", "verify", "--bootstrap-servers", sandbox.bootstrap, "--prefix", prefix)
        assert verified.returncode == 0, verified.stdout
        sandbox.check()

        late = slot("late", sandbox)
        late.package = released
        late.start()
        assert late.wait_exit() == 4
        assert "rules_version 4" in late.excerpt()


def test_a_file_gets_ledgers_when_a_new_program_starts_its_processor(released, tmp_path):
    log, path, ended = address(tmp_path), tmp_path / "agent.epochfence", {}

    def old_agent(name):
        return agent(name, tmp_path, log, "epochfence.", environment_of(released))

    try:
        with old_agent("first") as running:
            running.wait_for(SOME_CALLS)
            with pytest.raises(LedgersUnavailableError, match="under rules 2"):
                append_to_all(log, b"too early")
            ended.update(running.stop())
        end_processors(path)
        with blocking.connect(log):
            assert append_to_all(log, b"raised") == [[b"raised"]] * len(NAMES)
            beside = old(released, tmp_path, {"EPOCHFENCE_LOG": log}, "-c", OLD_VIEW)
            assert "was written by a newer epochfence" in beside.stderr
    finally:
        end_processors(path)
    proof = proof_of(path)
    assert (proof.findings, proof.counts["calls"]) == ([], len(ended))
    alone = old(released, tmp_path, {"EPOCHFENCE_LOG": log}, "-c", OLD_VIEW)
    assert alone.returncode != 0
    assert "was written by a newer epochfence" in alone.stderr
