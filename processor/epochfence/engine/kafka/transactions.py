"""Runs transactions on a fixed transactional id, and handles each of librdkafka's errors.

The commit has these steps:

1. *send_offsets*. The cluster refuses this if the group has given the partitions to another worker. While the offsets
   are pending, another owner waits at its start.
2. *produce*. The records are sent in the background. A failure shows in step 4.
3. *send_offsets* again if step 1 was more than a second ago. A late commit may have ended the pending state, and then
   another owner would not wait.
4. *commit*. It flushes the records and ends the transaction.

After any failure the transaction is aborted and the partitions are compared with the log, because only the log shows
whether a commit without an answer has happened.

The records of a short transaction are kept until its commit, so that the offsets go first. While the cluster writes the
markers of the last transaction, it answers CONCURRENT_TRANSACTIONS to the first request of the next one. librdkafka
repeats a request with offsets after retry.backoff.ms, but one with records only after 20 ms. A long transaction takes
more than 20 ms anyway. So it begins with the current offsets (`place`) and hands over its records as it grows.

Step 1 takes two of a commit's five round trips. A worker can take it early (`begin_with`), and then add the events that
have arrived meanwhile, which would otherwise wait for a whole transaction.

librdkafka speaks the first version of the transaction protocol. There a late request can end the wrong transaction:

1. librdkafka sends EndTxn, and the network delays it.
2. librdkafka sends it again and reports success.
3. The next transaction begins and writes some decisions.
4. The first EndTxn arrives. It has the same producer epoch, so it commits what step 3 has written so far. The
   transaction is torn, and its decisions are made again.

So a new producer takes over the transactional id after each abort, and before the next transaction if a request may
still be on its way. The cluster then refuses all requests of the old producer. A request may be on its way

- if a connection was lost or a request timed out. librdkafka usually logs this
- if the transaction took so long that librdkafka may have repeated a request.

A new producer also begins after a long pause. The cluster or a proxy may have closed the old connections or forgotten
the id, and librdkafka does not recover from that.

`Pace` keeps transactions small enough for their timeout. Some cannot be smaller: those that forget many calls or write
a table. They get a producer with a long timeout.
"""

import re
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Final, NoReturn

from confluent_kafka import KafkaError, KafkaException, Producer, ThrottleEvent, TopicPartition

from epochfence.engine.kafka.hang_guard import Overseer
from epochfence.engine.kafka.transaction_size import Pace
from epochfence.errors import AccessError, ClusterError, EpochfenceError, FencedError, UsageError
from epochfence.log.interface import SNAPSHOT_HEADER, TopicFacts
from epochfence.log.kafka.admin_requests import compression_advice, missing_right
from epochfence.log.kafka.errors import RecordTooLargeError
from epochfence.log.kafka.options import IDLE_MS, LIBRDKAFKA_LOGGER
from epochfence.logger import Log

log = Log()

_POLL_EVERY: Final = 2_000
_MAX_RECORDS: Final = 40_000
"""With this many records a transaction is full and should be committed."""
_LONG_RECORDS: Final = 200_000
"""The limit of a long transaction. It is only needed after a long pause, when many calls are forgotten at once."""
_LONGEST_MS: Final = 900_000
"""The longest transaction that a cluster allows by default."""
_KEPT_MAX_RECORDS: Final = 2_000
_KEPT_MAX_BYTES: Final = 1 << 20
"""The limit for a transaction that is kept until its commit. A larger record is handed over at once."""
_LEAST_PATIENCE_S: Final = 10.0
_OVERDUE_S: Final = 3.0
"""A call of librdkafka may exceed its time limit by this much."""
_NO_PROGRESS_S: Final = 60.0
"""Under a quota, a long transaction fails if the cluster accepts none of its records for this time."""
_CONNECT_S: Final = 1.0
_CHECK_AGAIN_S: Final = 1.0
"""After this time the offsets are sent again, to check who has the partitions."""
_ABORT_S: Final = 1.0
"""The time for an abort by the old producer. It usually takes milliseconds. If it fails, the new producer ends the
transaction."""

_FENCED_CODES: Final = frozenset(
    {
        KafkaError._FENCED,
        KafkaError.FENCED_INSTANCE_ID,
        KafkaError.INVALID_PRODUCER_EPOCH,
        KafkaError.PRODUCER_FENCED,
    }
)


_TOO_LARGE: Final = frozenset({KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.RECORD_LIST_TOO_LARGE})

# librdkafka's message for a connection that failed before any request.
_NEVER_UP: Final = re.compile(r"in state (INIT|DOWN|TRY_CONNECT|CONNECT|SSL_HANDSHAKE|AUTH_\w+|APIVERSION_QUERY)\b")

_NEEDS: Final = {
    KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED: "WRITE on the transactional id {}",
    KafkaError.TOPIC_AUTHORIZATION_FAILED: "WRITE on the topic decisions or epoch-table",
    KafkaError.GROUP_AUTHORIZATION_FAILED: "READ on the processors' group",
}
"""The ACLs that a transaction needs, by Kafka's error."""


def patience_s(transaction_timeout_ms: int) -> float:
    """How long to wait for one answer about a transaction. After that the cluster may have ended it."""
    return max(_LEAST_PATIENCE_S, transaction_timeout_ms / 1000)


class TransactionAbortedError(Exception):
    """The transaction was aborted. Undo its changes in memory, and read the inputs again."""


class ConnectionWatch:
    """A logger for one producer. It passes lines on, and notes if a request may have no answer.

    While librdkafka can repeat the requests, it reports a lost connection only in its log. It gives the line within
    poll(), before it repeats the requests. An unknown line counts as a lost connection, because a needless new producer
    costs little.
    """

    def __init__(self) -> None:
        self.lost: str | None = None
        """The line about the lost connection."""

    def log(self, level: int, message: str, *arguments: object) -> None:
        """Log a line of librdkafka, and note in `lost` if a request may be lost.

        A line begins with librdkafka's facility: FAIL for a lost connection, REQTMOUT for a request without an answer.
        """
        LIBRDKAFKA_LOGGER.log(level, message, *arguments)
        said = message % arguments if arguments else message
        if said.startswith("REQTMOUT") or (said.startswith("FAIL") and _NEVER_UP.search(said) is None):
            self.lost = said


OpenProducer = Callable[[dict[str, Any]], Producer]


class Transactions:
    """The transactions of one transactional id. A transaction begins with its first record.

    `open_producer` creates a producer from `config`, whenever a new one is needed. `topic` is a topic that it may write
    to.
    """

    def __init__(
        self,
        open_producer: OpenProducer,
        config: dict[str, Any],
        transaction_timeout_ms: int,
        topic: str | None = None,
        overseer: Overseer | None = None,
    ) -> None:
        self._open, self._topic = open_producer, topic
        self._overseer = overseer or Overseer()
        self._is_long = False
        """Whether the producer was created for a long transaction."""
        self._is_for_quota = False
        """Whether a quota is the reason for that."""
        self._usual_ms, self._longest_ms = transaction_timeout_ms, _LONGEST_MS
        self.pace = Pace(transaction_timeout_ms / 1000)
        self.throttle_listeners: list[Callable[[float], None]] = [self.pace.throttled]
        """They get each throttle time that a broker names. None of them may refer to this object."""
        self.stopping: Callable[[], bool] = _never
        """Called while a long transaction waits for its quota. If it returns True, the wait ends."""
        # The connections of this producer stay open, because an answer may take longer than that under a quota.
        self._config = {name: value for name, value in config.items() if name != "connections.max.idle.ms"}
        self._silence_s = (int(config.get("connections.max.idle.ms", 0)) or IDLE_MS) / 1000
        """After this time without a transaction a new producer begins."""
        self._timeout_s = patience_s(transaction_timeout_ms)
        self._late_s = _request_timeout_s(config, transaction_timeout_ms) / 2
        """After this time a request of the transaction may have been sent twice."""
        self._renew()
        self._deadline: float | None = None
        self._is_begun = False
        """Whether the cluster may know of the transaction."""
        self._begun_at = self._ended_at = time.monotonic()
        self._offsets_sent_at: float | None = None
        """When `begin_with` sent the offsets of this transaction."""
        self._kept: list[tuple[str, int, bytes, bytes | None, bytes]] = []
        """(topic, partition, key, value, snapshot) of records that were not handed to the producer yet."""
        self._handed_over = 0
        self.place: Callable[[], tuple[list[TopicPartition], Any]] | None = None
        """Returns the current offsets of the inputs, and the membership in the group."""
        self._written_to: set[int] = set()
        self._largest = 0, "", 0
        """(size, topic, partition) of the largest record of the transaction."""
        self.left_in: set[int] = set()
        """Partitions with writes in the last transaction. After an abort the log may contain a part of them."""
        self.records = 0
        """The number of records in the transaction."""
        self.bytes = 0
        """The size of their keys and values."""

    @property
    def is_full(self) -> bool:
        """Whether the transaction should be committed before more is decided."""
        return self.records >= _MAX_RECORDS or self.room_bytes <= 0

    @property
    def room_bytes(self) -> int:
        """How much more the transaction may get."""
        return self.pace.limit_bytes - self.bytes

    @property
    def is_short(self) -> bool:
        """Whether all records are still kept, and there is room for more without a thought for a quota."""
        return not self._is_begun and not self._is_long and not self.is_full and self.pace.rate is None

    def hurry(self, within_s: float | None) -> None:
        """From now on all requests together may take at most this time. None removes the limit."""
        self._deadline = None if within_s is None else time.monotonic() + within_s

    def _patience_s(self) -> float:
        if self._deadline is None:
            return self._timeout_s
        return max(0.1, min(self._timeout_s, self._deadline - time.monotonic()))

    def start(self) -> None:
        """Take over the transactional id. This ends the open transaction of a dead process and fences a living one.

        Raises ClusterError if the cluster does not answer in time.
        """
        began = time.monotonic()
        try:
            with self._bounded("take over the transactional id"):
                self._get_connected()
                self._producer.init_transactions(self._patience_s())
        except KafkaException as error:
            raise self._leave("take over the transactional id", error.args[0]) from None
        self._ended_at = time.monotonic()
        self._note_late(began)

    def _get_connected(self) -> None:
        """Send two small requests, so that librdkafka has a lasting connection to a broker.

        Without it, librdkafka looks for the coordinator just after closing its first connection. Then half of all
        starts wait 500 ms for the next try.
        """
        if self._topic is not None:
            with suppress(KafkaException):  # init_transactions reports the error
                for _ in range(2):
                    self._producer.list_topics(self._topic, min(_CONNECT_S, self._patience_s()))

    def _renew(self) -> None:
        self._connections = ConnectionWatch()
        longer = {"transaction.timeout.ms": self._longest_ms} if self._is_long else {}
        # The producer must not refer to this object. It would then end in a garbage collection, in any thread.
        throttled = partial(_throttled, self.throttle_listeners)
        self._producer = self._open({**self._config, **longer, "logger": self._connections, "throttle_cb": throttled})

    def _take_over(self, why: str) -> None:
        """Let a new producer take over the transactional id. This fences late requests of the old one."""
        log.info("a new producer takes over the transactional id", why=why)
        old = [self._producer]
        self._renew()
        # A producer waits for its threads when it ends, so let another thread do that.
        threading.Thread(target=old.clear, name="old producer", daemon=True).start()
        self.start()

    def _take_over_if_needed(self) -> None:
        self._poll()
        silent_s = time.monotonic() - self._ended_at
        if self._connections.lost is not None:
            self._take_over(self._connections.lost)
        elif silent_s > self._silence_s:
            self._take_over(f"no transaction for {silent_s:.0f} s")

    def _poll(self) -> None:
        """Take the producer's reports. Raises AccessError if the producer has failed because an ACL is missing."""
        try:
            self._producer.poll(0)
        except KafkaException as error:
            if error.args[0].code() in _NEEDS:
                raise self._leave("use the transactional id", error.args[0]) from None
            raise

    def _note_late(self, began: float) -> None:
        took_s = time.monotonic() - began
        if took_s > self._late_s and not self._is_long:
            self._connections.lost = self._connections.lost or f"a request may have been sent twice in {took_s:.1f} s"

    def _make_long(self) -> None:
        """Abort the transaction, so that its records can be written again with a longer timeout.

        Raises TransactionAbortedError. The usual timeout is short, because the transaction of a dead process blocks all
        readers.
        """
        self._lengthen(self.abort)
        raise TransactionAbortedError(f"more than {_LONG_RECORDS:,} records: it is given more time")

    def _lengthen(self, take_over: Callable[[], None]) -> None:
        """Let `take_over` begin a producer with the longest timeout that the cluster allows."""
        self._is_long = True
        while True:
            try:
                return take_over()
            except UsageError as error:
                if isinstance(error, AccessError) or self._longest_ms <= self._usual_ms:
                    raise
                log.warning("the cluster allows no transaction of this length", timeout_ms=self._longest_ms)
                self._longest_ms = max(self._usual_ms, self._longest_ms // 4)
                take_over = partial(self._take_over, "with a shorter timeout")

    def produce(self, topic: str, partition: int, key: bytes, value: bytes | None, snapshot: bytes = b"") -> None:
        """Write a record into the transaction. Raises TransactionAbortedError, or the errors of `commit`."""
        size = len(key) + len(value or b"") + len(snapshot)
        self.records += 1
        self.bytes += size
        if size > self._largest[0]:
            self._largest = size, topic, partition
        if self.records > _LONG_RECORDS and not self._is_long:
            self._make_long()
        if self._is_begun:
            self._hand_over(topic, partition, key, value, snapshot)
        else:
            self._kept.append((topic, partition, key, value, snapshot))
            if len(self._kept) > _KEPT_MAX_RECORDS or self.bytes > _KEPT_MAX_BYTES:
                self._begin()
                offsets, group = ([], None) if self.place is None else self.place()
                if offsets:
                    self._send_offsets(offsets, group)
                self._hand_over_kept()

    def _begin(self) -> None:
        if not self._is_long and self.pace.is_too_much(self.bytes):
            self._is_for_quota = True
            self._lengthen(partial(self._take_over, "a transaction needs more time under the quota"))
        self._take_over_if_needed()
        self._begun_at = time.monotonic()
        self._is_begun = True
        try:
            self._producer.begin_transaction()
        except KafkaException as error:
            self._failed("begin a transaction", error)

    def _hand_over_kept(self) -> None:
        kept, self._kept = self._kept, []
        for record in kept:
            self._hand_over(*record)

    def _hand_over(self, topic: str, partition: int, key: bytes, value: bytes | None, snapshot: bytes) -> None:
        try:
            self._enqueue(topic, partition, key, value, snapshot)
        except KafkaException as error:
            if error.args[0].code() == KafkaError.MSG_SIZE_TOO_LARGE:
                size = len(key) + len(value or b"") + len(snapshot)
                raise RecordTooLargeError(size, topic, partition) from None
            self._failed("produce", error)
        self._written_to.add(partition)
        self._handed_over += 1
        if self._handed_over % _POLL_EVERY == 0:
            self._poll()

    def _enqueue(self, topic: str, partition: int, key: bytes, value: bytes | None, snapshot: bytes) -> None:
        deadline = 0.0
        while True:
            try:
                if snapshot:
                    self._producer.produce(topic, value, key, partition, headers={SNAPSHOT_HEADER: snapshot})
                else:
                    self._producer.produce(topic, value, key, partition)
                return
            except BufferError:
                # The broker is slower than this process. Wait, so that the queue stays limited.
                deadline = deadline or time.monotonic() + self._patience_s()
                if time.monotonic() > deadline:
                    self._give_up("produce", f"{topic}[{partition}]: the cluster accepts no records any more")
                self._producer.poll(0.1)

    def begin_with(self, offsets: list[TopicPartition], group: Any) -> None:
        """Take step 1 of a short transaction now. Raises the errors of `commit`.

        Each partition that the transaction writes to must have one of these offsets.
        """
        self._begin()
        self._offsets_sent_at = self._send_offsets(offsets, group)
        self._hand_over_kept()

    def commit(self, offsets: list[TopicPartition], group: Any, *, may_lag: bool = False) -> None:
        """Commit with the offsets of the inputs and the group's generation. `may_lag`: those of `begin_with` suffice.

        After a TransactionAbortedError undo and compare the partitions with the log, which may have the commit all the
        same.
        After a RecordTooLargeError abort first. After a FencedError or ClusterError the process must end.
        """
        if not self._is_begun:
            self._begin()
        sent_at = self._offsets_sent_at
        if sent_at is None or not may_lag:
            sent_at = self._send_offsets(offsets, group)
        self._hand_over_kept()
        if self._is_for_quota:
            self._deliver()
        if time.monotonic() - sent_at > _CHECK_AGAIN_S:
            self._send_offsets(offsets, group)
        try:
            with self._bounded("commit"):
                self._producer.commit_transaction(self._patience_s())
        except KafkaException as error:
            self._failed("commit", error)
        self._note_late(self._begun_at)
        if self._is_long and (self._is_for_quota or self.records > _LONG_RECORDS):
            self._is_long = self._is_for_quota = False
            self._connections.lost = "the long transaction is over"  # so the next one is another producer's
        self._ended()

    def _deliver(self) -> None:
        """Wait for the records of a long transaction, as long as the cluster accepts some of them."""
        left, since_s = self.records, time.monotonic()
        while left and self._deadline is None and not self.stopping() and time.monotonic() - since_s < _NO_PROGRESS_S:
            try:
                with self._bounded("write records"):
                    now_left = self._producer.flush(1.0)
            except KafkaException as error:
                self._failed("write records", error)
            if now_left < left:
                left, since_s = now_left, time.monotonic()

    def _send_offsets(self, offsets: list[TopicPartition], group: Any) -> float:
        """Send the offsets. Returns when this began, in monotonic seconds."""
        began = time.monotonic()
        try:
            with self._bounded("send offsets"):
                self._producer.send_offsets_to_transaction(offsets, group, self._patience_s())
        except KafkaException as error:
            self._failed("send offsets", error)
        return began

    def _ended(self) -> None:
        if self._is_begun:
            with suppress(KafkaException):  # the next request fails too
                self._producer.poll(0)  # for the last throttle times
            self._ended_at = time.monotonic()
            self.pace.ended(self.bytes, self._ended_at - self._begun_at, self._ended_at)
        self._is_begun, self._largest = False, (0, "", 0)
        self.left_in, self._written_to = self._written_to, set()
        self._offsets_sent_at = None
        self._kept = []
        self.records = self.bytes = self._handed_over = 0

    def _bounded(self, step: str) -> AbstractContextManager[None]:
        return self._overseer.watching(step, self._patience_s() + _OVERDUE_S)

    def _failed(self, step: str, raised: KafkaException) -> NoReturn:
        """Abort after any error, because only the log shows whether the transaction was committed."""
        # If the abort meets a fatal error, confluent-kafka 2.16 never frees `raised`. Its traceback holds the worker.
        error: KafkaError = raised.with_traceback(None).args[0]
        if error.code() in _FENCED_CODES:
            self._ended()  # another process may have the id, so abort nothing
            raise self._leave(step, error)
        # A smaller record was refused because the topic's limit has just fallen. Deciding again may help then.
        if error.code() in _TOO_LARGE and self._largest[0] > int(self._config.get("batch.size", 0)):
            raise RecordTooLargeError(*self._largest)
        is_final = error.code() in _NEEDS or compression_advice(error)
        self._give_up(step, error.str(), error.name(), self._leave(step, error) if is_final else None)

    def _give_up(self, step: str, why: str, error: str = "", then: EpochfenceError | None = None) -> NoReturn:
        log.warning("transaction failed", step=step, error=error, why=why)
        self.abort()
        if self.pace.rate is not None and then is None:
            why = f"{why}; a quota of the cluster throttles this producer"
            if not self._is_long:
                self._is_for_quota = True
                self._lengthen(partial(self._take_over, "the next transaction gets more time under the quota"))
        raise then or TransactionAbortedError(f"{step}: {why}")

    def abort(self) -> None:
        """Abort the transaction and drop the kept records. A new producer takes over the transactional id.

        Raises FencedError or ClusterError if that is not possible.
        """
        begun = self._is_begun
        self._ended()
        if not begun:
            return
        self._poll()
        if self._connections.lost is None:
            # This is faster than an abort by the new producer, which must wait half a second while a transaction is
            # open.
            error = self._abort(_ABORT_S)
            if error is not None and error.code() in _FENCED_CODES:
                raise self._leave("abort", error)
        self._take_over("a transaction was aborted")

    def leave(self) -> None:
        """Abort the transaction and write no more. If that fails, the next start with this id aborts it."""
        begun = self._is_begun
        self._ended()
        if begun:
            self._abort(self._patience_s())

    def _abort(self, within_s: float) -> KafkaError | None:
        try:
            with self._bounded("abort"):
                self._producer.abort_transaction(min(within_s, self._patience_s()))
        except KafkaException as error:
            reason: KafkaError = error.args[0]
            log.info("the producer could not abort: the next producer does", why=reason.str())
            return reason
        return None

    def _leave(self, step: str, error: KafkaError) -> EpochfenceError:
        if error.code() in _FENCED_CODES:
            return FencedError(f"could not {step}: fenced ({error.name()})")
        if error.code() in _NEEDS:
            return missing_right(step, _NEEDS[error.code()].format(self._config["transactional.id"]))
        if error.code() == KafkaError.INVALID_TRANSACTION_TIMEOUT:
            return UsageError(
                f"could not {step}, because the cluster does not allow it: {error.str()}. Lower transaction_timeout_ms"
            )
        if advice := compression_advice(error):
            return UsageError(f"could not {step}: {error.str()}. {advice}")
        return ClusterError(
            f"could not {step}, and the result is not known: {error.str()}. A new start continues, and no event "
            "is lost or decided twice. If this happens again, run `epochfence doctor`"
        )


def _never() -> bool:
    return False


def _throttled(listeners: list[Callable[[float], None]], event: ThrottleEvent) -> None:
    if event.throttle_time > 0:
        for listener in listeners:
            listener(event.throttle_time)


def _request_timeout_s(config: dict[str, Any], transaction_timeout_ms: int) -> float:
    """After this time librdkafka repeats a request without an answer. The default is the transaction timeout."""
    return float(config.get("socket.timeout.ms", transaction_timeout_ms)) / 1000


class ProducerSink:
    """Writes the records of a task into the producer's transaction."""

    def __init__(self, transactions: Transactions, facts: TopicFacts) -> None:
        self._transactions = transactions
        self._decisions = facts.decisions_topic
        self._table = facts.table_topic

    def decision(self, partition: int, key: bytes, value: bytes) -> None:
        self._transactions.produce(self._decisions, partition, key, value)

    def decision_with_snapshot(self, partition: int, key: bytes, value: bytes, snapshot: bytes) -> None:
        self._transactions.produce(self._decisions, partition, key, value, snapshot)

    def table(self, partition: int, key: bytes, value: bytes | None) -> None:
        self._transactions.produce(self._table, partition, key, value)


AbortedError = TransactionAbortedError  # its name in the releases up to 0.3.0
