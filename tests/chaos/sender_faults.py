"""Senders that say things twice, too late, too long or in open transactions, on a cluster that is disturbed."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import KafkaError, KafkaException, Producer

from epochfence.protocol.events import Event
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS
from tests.chaos.newer_sender import NEW_SYMBOL, NewerToolCall
from tests.chaos.stage import PARTITIONS, Stage
from tests.support.logs import builders

HUGE_BYTES = 5 << 20
RETENTION_MS = 3_000
TURN = 24
DEAD_SENDER_TIMEOUT_MS = 30_000
CHECKPOINT_S = 4.0


def said_twice_through_a_leader_change(stage: Stage) -> str:
    """Calls and results are sent, their leader is killed, and all of them are sent again by one who does not know."""
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        calls = [builders.call(call_id=f"twice-{number}", occurred_at_ms=2**50) for number in range(TURN)]
        offsets = stage.send(calls)
        told: list[Event] = [
            builders.result(1, call_id=call.call_id, incarnation=offset)
            for call, offset in zip(calls, offsets, strict=True)
        ]
        stage.send(told)
        leader = stage.brokers.leader_of(stage.topic("tool-calls"), 0)
        stage.strike()
        stage.brokers.kill(leader)
        stage.send(calls)
        stage.send(told)
        stage.recovered()
        stage.brokers.start(leader)
    stage.all_decided()
    verdicts = stage.verdicts()
    assert verdicts["twice", "OPEN"] == verdicts["twice", "COMMIT"] == TURN, verdicts
    return f"{TURN} calls were opened once and committed once; {keeper.told()}"


def a_turn_that_is_sent_again_when_it_was_forgotten(stage: Stage) -> str:
    """A planner sends its whole turn again when its calls are forgotten: none is opened anew."""
    stage.sandbox.set(retention_ms=RETENTION_MS)
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        now_ms = time.time_ns() // 1_000_000  # of a ToolCall that is older than the retention nothing is opened
        calls = [builders.call(call_id=f"turn-{number}", occurred_at_ms=now_ms) for number in range(TURN)]
        offsets = stage.send(calls)
        stage.send(
            builders.result(1, call_id=call.call_id, incarnation=offset)
            for call, offset in zip(calls, offsets, strict=True)
        )
        time.sleep(RETENTION_MS / 1000)
        stage.until(lambda: _forgotten(stage) == TURN, "the calls are taken out of the table")
        stage.send(calls)
        stage.decided_more(100)
    stage.all_decided()
    verdicts = stage.verdicts()
    assert verdicts["turn", "OPEN"] == verdicts["turn", "REJECT"] == TURN, verdicts
    return f"{TURN} calls were forgotten, sent again, and rejected as EXPIRED; {keeper.told()}"


def _forgotten(stage: Stage) -> int:
    records = [record for part in stage.sandbox.read("epoch-table") for record in part]
    return sum((record.key or b"").startswith(b"turn-") and record.value is None for record in records)


def a_newer_schema(stage: Stage) -> str:
    """A planner of a later version writes by its own schema: what is known of it is read, a new symbol not guessed."""
    keeper, newer = stage.keep(stage.processor()), NewerToolCall()
    with stage.pouring():
        stage.sandbox.send_raw("schemas", [newer.entry])
        stage.send_values("tool-calls", newer.calls("known", TURN, policy="COMPENSATE"))
        stage.send_values("tool-calls", newer.calls("new", TURN, policy=NEW_SYMBOL))
        stage.decided_more(100)
    stage.all_decided()
    verdicts, reasons = stage.verdicts(), stage.reasons()
    assert verdicts["known", "OPEN"] == reasons["new", "UNDECODABLE"] == TURN, (verdicts, reasons)
    return f"{TURN} calls were opened; {TURN} events with the new symbol are UNDECODABLE; {keeper.told()}"


def dies_in_a_transaction(stage: Stage) -> str:
    """Only the coordinator's timeout ends its transaction. While the timeouts wait, a worker joins and is killed."""
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        config = {"transactional.id": stage.topic("dead"), "transaction.timeout.ms": DEAD_SENDER_TIMEOUT_MS}
        sender = Producer({"bootstrap.servers": stage.sandbox.bootstrap, **config})
        sender.init_transactions(30)
        _begin_on_results(stage, sender)
        del sender  # its connections close, and nothing ends its transaction
        stage.strike()
        _send_timely_and_silent_calls(stage)
        stage.recovered()
        guest = stage.processor(slot="guest")
        stage.decided_more(20)
        assert not stage.verdicts()["timely", "COMMIT"], "the transaction ended before the rebalance"
        guest.kill()
    stage.all_decided()
    return f"{_judge_timely_and_silent_calls(stage)}; {keeper.told()}"


def always_in_a_transaction(stage: Stage) -> str:
    """Like a Flink sink, it begins the next transaction before it commits the last one."""
    keeper, over = stage.keep(stage.processor()), threading.Event()
    senders = [stage.sandbox.transactional(name) for name in ("even", "odd")]

    def checkpoints() -> int:
        transactions = 1
        while not over.wait(CHECKPOINT_S):
            _begin_on_results(stage, senders[1])
            senders[0].commit_transaction(30)
            senders.reverse()
            transactions += 1
        senders[0].commit_transaction(30)
        return transactions

    with stage.pouring(), ThreadPoolExecutor(1) as thread:
        _begin_on_results(stage, senders[0])
        sending = thread.submit(checkpoints)
        try:
            stage.strike()
            _send_timely_and_silent_calls(stage)
            stage.until(lambda: stage.verdicts()["silent", "FENCE"] == TURN, "the timeouts are not starved")
        finally:
            over.set()
        stage.sent += sending.result() * PARTITIONS
    stage.all_decided()
    return f"{_judge_timely_and_silent_calls(stage)}; {keeper.told()}"


def _begin_on_results(stage: Stage, sender: Producer) -> None:
    sender.begin_transaction()
    for number in range(PARTITIONS):
        call_id = stage.sandbox.call_id_in(number, "other")
        result = encode_event(builders.result(1, call_id=call_id))
        sender.produce(stage.topic("results"), result, call_id.encode(), number)
    assert sender.flush(30) == 0


def _send_timely_and_silent_calls(stage: Stage) -> None:
    """Each call gets a timeout, and a timely one gets its result before that."""
    call_ids = [f"{kind}-{number}" for kind in ("timely", "silent") for number in range(TURN)]
    offsets = stage.send(builders.call(call_id=call_id, occurred_at_ms=2**50) for call_id in call_ids)
    stage.until(lambda: stage.verdicts()["silent", "OPEN"] == TURN, "calls open behind the transaction")
    stage.send(builders.result(1, call_id=call_ids[number], incarnation=offsets[number]) for number in range(TURN))
    stage.send(builders.timeout(1, call_id=call_id) for call_id in call_ids)


def _judge_timely_and_silent_calls(stage: Stage) -> str:
    verdicts = stage.verdicts()
    assert verdicts["timely", "COMMIT"] == verdicts["silent", "FENCE"] == TURN, verdicts
    return f"{TURN} timely results committed, and {TURN} calls without one were fenced"


def a_body_of_5_mb(stage: Stage) -> str:
    """The topic refuses it, and nothing of it is in the log."""
    stage.keep(stage.processor())
    with stage.pouring():
        huge = builders.call(call_id="huge", arguments=bytes(HUGE_BYTES), occurred_at_ms=2**50)
        refused: list[KafkaError | None] = []
        sender = Producer({"bootstrap.servers": stage.sandbox.bootstrap, "message.max.bytes": 64 << 20, "acks": "all"})
        try:
            sender.produce(
                stage.topic(TOPIC_BY_EVENT_CLASS[type(huge)]),
                encode_event(huge),
                b"huge",
                on_delivery=lambda error, _: refused.append(error),
            )
            sender.flush(30)
        except KafkaException as error:
            refused.append(error.args[0])
        assert [error.code() for error in refused if error] == [KafkaError.MSG_SIZE_TOO_LARGE], refused
    return "refused with MSG_SIZE_TOO_LARGE"
