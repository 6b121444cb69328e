"""The order in which a transaction goes to librdkafka: what is kept until the commit, and what is not."""

import time
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from epochfence.engine.kafka.transactions import TransactionAbortedError, Transactions
from epochfence.errors import FencedError
from epochfence.log.kafka.errors import RecordTooLargeError

OFFSETS = [TopicPartition("calls", 0, 7)]


class Recorder:
    """Stands where a Producer stands, and notes what it is told. Says no where `refuses` names the step."""

    def __init__(self, refuses: dict[str, KafkaException]) -> None:
        self.told: list[str] = []
        self.refuses = refuses

    def _note(self, step: str) -> None:
        self.told.append(step)
        if step in self.refuses:
            raise self.refuses[step]

    def poll(self, timeout_s: float = 0) -> int:
        return 0

    def init_transactions(self, timeout_s: float) -> None:
        self._note("init")

    def begin_transaction(self) -> None:
        self._note("begin")

    def produce(self, topic: str, value: bytes | None, key: bytes, partition: int) -> None:
        self._note(f"{topic}[{partition}]")

    def send_offsets_to_transaction(self, *arguments: Any) -> None:
        self._note("offsets")

    def commit_transaction(self, timeout_s: float) -> None:
        self._note("commit")

    def abort_transaction(self, timeout_s: float) -> None:
        self._note("abort")


def recorded(**refuses: KafkaException) -> tuple[Transactions, list[str]]:
    recorder = Recorder(refuses)
    return Transactions(lambda config: recorder, {}, 10_000), recorder.told  # type: ignore[arg-type,return-value]


def test_the_offsets_of_a_short_transaction_go_before_its_records() -> None:
    transactions, told = recorded()
    transactions.produce("decisions", 1, b"k", b"v")
    transactions.produce("table", 1, b"k", None)
    assert told == []
    assert (transactions.record_count, transactions.size_bytes) == (2, 3)
    transactions.commit(OFFSETS, None)
    assert told == ["begin", "offsets", "decisions[1]", "table[1]", "commit"]
    assert (transactions.record_count, transactions.size_bytes) == (0, 0)


@pytest.mark.parametrize(("count", "size"), [(2_001, 10), (3, 1 << 19)])
def test_a_long_one_is_handed_over_as_it_grows(count: int, size: int) -> None:
    transactions, told = recorded()
    for _ in range(count):
        transactions.produce("decisions", 1, b"k", bytes(size))
    assert told == ["begin", *["decisions[1]"] * count]
    transactions.produce("decisions", 1, b"k", b"")
    transactions.commit(OFFSETS, None)
    assert told[1 + count :] == ["decisions[1]", "offsets", "commit"]


def test_a_long_one_begins_with_the_offsets_as_they_stand() -> None:
    """While they are pending, another owner of the partitions waits for its end."""
    transactions, told = recorded()
    transactions.get_offsets_and_group = lambda: (OFFSETS, None)
    write(transactions, 2_001)
    transactions.commit(OFFSETS, None)
    assert told[:3] == ["begin", "offsets", "table[0]"]
    assert told[-2:] == ["offsets", "commit"]


def test_a_process_that_stood_still_is_told_whether_the_partitions_are_still_its_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    transactions, told = recorded()
    recorder = transactions._producer
    produce = recorder.produce

    def stand_still(*record: Any) -> None:
        nonlocal now_s
        now_s += 2
        produce(*record)

    recorder.produce = stand_still  # type: ignore[method-assign]
    write(transactions, 1)
    transactions.commit(OFFSETS, None)
    assert told == ["begin", "offsets", "table[0]", "offsets", "commit"]


@pytest.mark.parametrize(("may_lag", "stood_still_s", "again"), [(True, 0, 0), (False, 0, 1), (True, 2, 1)])
def test_early_offsets_are_sent_again_only_if_they_must_be_exact_or_are_old(monkeypatch, may_lag, stood_still_s, again):
    now_s = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    transactions, told = recorded()
    transactions.produce("decisions", 1, b"k", b"v")
    transactions.begin_with_offsets(OFFSETS, None)
    transactions.produce("decisions", 2, b"k", b"v")
    now_s += stood_still_s
    transactions.commit(OFFSETS, None, offsets_may_lag=may_lag)
    assert told == ["begin", "offsets", "decisions[1]", "decisions[2]", *["offsets"] * again, "commit"]


@pytest.mark.parametrize("is_aborted", [False, True])
def test_early_offsets_do_not_count_for_the_next_transaction(is_aborted):
    transactions, told = recorded()
    transactions.begin_with_offsets(OFFSETS, None)
    if is_aborted:
        transactions.abort()
    else:
        transactions.commit(OFFSETS, None, offsets_may_lag=True)
    told.clear()
    write(transactions, 1)
    transactions.commit(OFFSETS, None, offsets_may_lag=True)
    assert told == ["begin", "offsets", "table[0]", "commit"]


def test_records_of_an_aborted_transaction_are_not_in_the_next() -> None:
    transactions, told = recorded()
    transactions.produce("decisions", 1, b"k", b"v")
    transactions.abort()
    assert (told, transactions.record_count) == ([], 0)
    transactions.produce("decisions", 2, b"k", b"v")
    transactions.commit(OFFSETS, None)
    assert told == ["begin", "offsets", "decisions[2]", "commit"]


def test_nothing_is_written_for_a_group_that_has_gone_on_without_us() -> None:
    gone = KafkaException(KafkaError(KafkaError.ILLEGAL_GENERATION, "gone", txn_requires_abort=True))
    transactions, told = recorded(offsets=gone)
    transactions.produce("decisions", 1, b"k", b"v")
    with pytest.raises(TransactionAbortedError):
        transactions.commit(OFFSETS, None)
    assert told == ["begin", "offsets", "abort", "init"], "and another producer has the id"
    assert transactions.record_count == 0


@pytest.mark.parametrize(
    ("silent_s", "took_s", "said", "is_another"),
    [
        (0, 0, None, False),
        (19, 4, "GETPID something is retried", False),
        (21, 0, None, True),
        (0, 6, None, True),
        (0, 0, "REQTMOUT Timed out EndTxnRequest in flight (after 9903ms, timeout #0)", True),
        (0, 0, "FAIL Disconnected (after 150ms in state UP)", True),
    ],
)
def test_another_producer_begins_where_a_request_may_be_left_or_the_cluster_has_forgotten_the_old_one(
    monkeypatch: pytest.MonkeyPatch, silent_s: float, took_s: float, said: str | None, is_another: bool
) -> None:
    """10 s is the transaction's timeout, and after that librdkafka sends a request again."""
    now_s, loggers = 100.0, []

    def opened(config: dict[str, Any]) -> Recorder:
        loggers.append(config["logger"])
        return recorder

    recorder = Recorder({})
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    transactions = Transactions(opened, {}, 10_000)  # type: ignore[arg-type]
    transactions.start()
    for _ in range(2_001):
        transactions.produce("decisions", 1, b"k", b"v")
    now_s += took_s
    transactions.commit(OFFSETS, None)
    if said is not None:
        loggers[-1].log(20, said)
    now_s += silent_s
    write(transactions, 1)
    transactions.commit(OFFSETS, None)
    assert recorder.told.count("init") == len(loggers) == (2 if is_another else 1)
    assert recorder.told[-4:] == ["begin", "offsets", "table[0]", "commit"]


@pytest.mark.parametrize("step", ["begin", "offsets", "commit"])
def test_a_refused_transaction_is_aborted_and_a_new_producer_goes_on(step: str) -> None:
    transactions, told = recorded(**{step: KafkaException(KafkaError(KafkaError._TIMED_OUT, "no answer"))})
    transactions.produce("decisions", 1, b"k", b"v")
    with pytest.raises(TransactionAbortedError, match="no answer"):
        transactions.commit(OFFSETS, None)
    assert told[-2:] == ["abort", "init"]


@pytest.mark.parametrize("step", ["begin", "offsets", "commit", "abort"])
def test_nothing_is_done_under_an_id_that_may_be_anothers(step: str) -> None:
    refuses = {step: KafkaException(KafkaError(KafkaError._FENCED, "fenced"))}
    if step == "abort":
        refuses["commit"] = KafkaException(KafkaError(KafkaError._FATAL, "something was fatal"))
    transactions, told = recorded(**refuses)
    transactions.produce("decisions", 1, b"k", b"v")
    with pytest.raises(FencedError):
        transactions.commit(OFFSETS, None)
    transactions.close()
    assert told[-1] == step


def test_a_record_that_no_topic_takes_is_told_when_it_is_written() -> None:
    too_large = KafkaException(KafkaError(KafkaError.MSG_SIZE_TOO_LARGE))
    transactions, _ = recorded(**{"decisions[1]": too_large})
    with pytest.raises(RecordTooLargeError, match=r"9000001 bytes for decisions\[1\]"):
        transactions.produce("decisions", 1, b"k", bytes(9_000_000))


def test_one_that_is_far_too_long_is_written_again_with_more_time() -> None:
    """All calls that were due in a long silence are forgotten at once, and the usual timeout is short."""
    timeouts: list[object] = []

    def opened(config: dict[str, Any]) -> Recorder:
        timeouts.append(config["transaction.timeout.ms"])
        return recorder

    recorder = Recorder({})
    transactions = Transactions(opened, {"transaction.timeout.ms": 10_000}, 10_000)  # type: ignore[arg-type]
    with pytest.raises(TransactionAbortedError, match="given more time"):
        write(transactions, 200_001)
    assert (transactions.record_count, timeouts) == (0, [10_000, 900_000])
    write(transactions, 1)
    transactions.commit(OFFSETS, None)
    write(transactions, 200_001)
    transactions.commit(OFFSETS, None)
    assert timeouts == [10_000, 900_000]
    write(transactions, 1)
    transactions.commit(OFFSETS, None)
    assert timeouts == [10_000, 900_000, 10_000]
    assert recorder.told.count("commit") == 3


def test_a_cluster_that_allows_no_long_one_gets_a_shorter_one() -> None:
    refused = KafkaException(KafkaError(KafkaError.INVALID_TRANSACTION_TIMEOUT, "too long"))
    recorder, timeouts = Recorder({}), []

    def opened(config: dict[str, Any]) -> Recorder:
        timeouts.append(config["transaction.timeout.ms"])
        recorder.refuses["init"] = refused
        if timeouts[-1] <= 60_000:
            del recorder.refuses["init"]
        return recorder

    transactions = Transactions(opened, {"transaction.timeout.ms": 10_000}, 10_000)  # type: ignore[arg-type]
    with pytest.raises(TransactionAbortedError, match="given more time"):
        write(transactions, 200_001)
    assert timeouts == [10_000, 900_000, 225_000, 56_250]
    write(transactions, 200_001)
    transactions.commit(OFFSETS, None)


def write(transactions: Transactions, count: int) -> None:
    for _ in range(count):
        transactions.produce("table", 0, b"k", None)
