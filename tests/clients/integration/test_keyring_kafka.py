"""A keyring on a real broker: the clients' contract, the plain clients, and a search of all that is stored."""

import asyncio
import time
from contextlib import suppress

import pytest
from confluent_kafka import Producer
from confluent_kafka.serialization import MessageField, SerializationContext

from epochfence.agents import Fence, NotDone, fenced_idempotent, fenced_irreversible, fenced_overwrite
from epochfence.clients import Planner, connect
from epochfence.clients.confluent import EventSerializer, Partitioner, SealedConsumer, consumer_config, producer_config
from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import Verdict
from tests.clients.integration.test_faust import ACTING
from tests.support.contract import compensator, gateway, operator, planner
from tests.support.logs.builders import call
from tests.support.processes.faust_worker import FaustWorker
from tests.support.processes.verbs import run_verb
from tests.support.waiting import until

pytestmark = pytest.mark.integration

MARK = "ZQMARK"
SCENARIOS = [*planner.SCENARIOS, *operator.SCENARIOS, *gateway.SCENARIOS, *compensator.SCENARIOS]


@pytest.fixture(scope="module")
def settings(fenced):
    return fenced.settings.model_copy(update={"keyring": str(fenced.sandbox.directory / "keyring")})


def read_topics(sandbox):
    topics = sandbox.admin.list_topics(timeout=30).topics
    names = [topic.removeprefix(sandbox.prefix) for topic in topics if topic.startswith(sandbox.prefix)]
    sizes = {name: len(topics[sandbox.prefix + name].partitions) for name in names}
    records = {name: [record for part in sandbox.read(name, sizes[name]) for record in part] for name in names}
    return {name: b"".join((each.key or b"") + (each.value or b"") for each in records[name]) for name in names}


def test_no_topic_state_file_or_backup_has_a_value(fenced, settings, tmp_path):
    undone = []

    @fenced_idempotent(key="invoice")
    async def pay(invoice: str) -> str:
        return f"paid {invoice}"

    async def read(args):
        return f"old {MARK}"

    async def restore(undo):
        undone.append(undo.before)

    @fenced_overwrite(resource=lambda args: args["name"], before=read, undo=restore, shared=False, timeout=4, settle=0)
    async def write(name: str) -> None:
        raise ConnectionResetError(MARK)

    @fenced_irreversible(key="to", timeout=4, settle=0)
    async def mail(to: str) -> str:
        raise ConnectionResetError(MARK)

    async def scene():
        async with Fence.open([pay, write, mail], connection=settings, name="shop", tenant=lambda: "acme") as fence:
            for number, tool in enumerate([pay, pay, write, mail]):
                with fence.step("chat", step=number, tool_call_id="a"), suppress(NotDone):
                    await tool(MARK)
            await asyncio.to_thread(until, lambda: undone, "the undo has run")
            while not (doubts := await fence.in_doubt()):
                await asyncio.sleep(0.1)
            await fence.resolve(doubts[0].uuid, happened=True, by="receipt", result=MARK)
            assert await mail(MARK) == MARK

    asyncio.run(asyncio.wait_for(scene(), 120))
    assert set(undone) == {f"old {MARK}"}
    state = ("--state", str(tmp_path / "state"))
    for verb in [
        ("publish", "--once", "--answers", "--decisions", "--bodies", *state),
        ("backup", str(tmp_path / "backup")),
        ("audit", "export", str(tmp_path / "export")),
    ]:
        ran = run_verb(*verb, *fenced.options)
        assert ran.returncode == 0, ran.stderr
    topics = read_topics(fenced.sandbox)
    assert [name for name, stored in topics.items() if MARK.encode() in stored] == []
    assert sum(b"acme" in stored for stored in topics.values()) >= 4, "the search sees what stays plain"
    files = [path for folder in (tmp_path, fenced.sandbox.directory) for path in folder.rglob("*") if path.is_file()]
    assert [path for path in files if MARK.encode() in path.read_bytes()] == []


@pytest.mark.rotating(files="programs")
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: f"{scenario.__module__}.{scenario.__name__}")
def test_contract(settings, scenario):
    async def scene():
        async with connect(settings) as connection:
            await scenario(connection)

    asyncio.run(scene())


def test_a_planner_without_the_keyring_is_refused(fenced, settings):
    async def scene():
        async with connect(settings) as connection, Planner(connection) as own_planner:
            await own_planner.open("book", MARK)
        async with connect(fenced.settings) as connection, Planner(connection) as own_planner:
            with pytest.raises(UsageError, match="no keyring"):
                await own_planner.open("book", MARK)

    asyncio.run(scene())


def test_a_plain_producer_a_faust_agent_and_a_plain_consumer(fenced, settings, tmp_path):
    (tmp_path / "acting.py").write_text(ACTING.replace('b"sent"', 'b"re: " + (to_do.arguments or b"")'))
    topic, now_ms = settings.topic_prefix + "tool-calls", time.time_ns() // 1_000_000
    event = call(call_id="plain", arguments=MARK.encode(), timeout_ms=600_000, occurred_at_ms=now_ms)
    value = EventSerializer(settings=settings)(event, SerializationContext(topic, MessageField.VALUE))
    producer, answers = Producer(producer_config(settings)), []
    producer.produce(topic, value, b"plain", partition=Partitioner(settings)("plain"))
    assert producer.flush(30) == 0

    def has_answer():
        found = [committed.decision for committed in decisions.poll(1)]
        answers.extend(each.payload for each in found if (each.call_id, each.verdict) == ("plain", Verdict.COMMIT))
        return answers

    with (
        FaustWorker(fenced.sandbox, "acting", tmp_path, EPOCHFENCE_KEYRING=settings.keyring),
        SealedConsumer(consumer_config(settings.topic_prefix + "plain", settings), settings) as decisions,
    ):
        until(has_answer, "the agent's answer is committed", 90)
    assert answers == [f"re: {MARK}".encode()]
    assert not any(MARK.encode() in stored for stored in read_topics(fenced.sandbox).values())
