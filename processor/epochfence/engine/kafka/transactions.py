"""Runs Kafka transactions on a fixed transactional id, and handles librdkafka's errors.

A commit has four steps:
1. Send the input offsets. The broker rejects them if the partitions were reassigned. While they are pending, a new
   owner blocks at startup.
2. Produce the records, asynchronously. Failures surface in step 4.
3. Send the offsets again if step 1 was over a second ago. A delayed commit request may have cleared their pending
   state, and a new owner would then not block.
4. Commit, which flushes the records.

After any failure, the transaction is aborted and the worker checks its partitions against the log, because a commit
without a response may still have succeeded.

**Buffering.** A small transaction buffers its records so that the offsets go first. While the broker writes the
previous transaction's markers, it rejects the first request with CONCURRENT_TRANSACTIONS. librdkafka retries offsets
after retry.backoff.ms, but records only after 20 ms. A large transaction takes longer than that anyway, so it sends the
current offsets and then streams its records. Step 1 costs two of a commit's five round trips, so a worker can run it
early (`begin_with_offsets`) and still include the events that arrive meanwhile.

**Producer replacement.** In version 1 of the transaction protocol, which librdkafka uses, a delayed request can end the
wrong transaction:
1. The network delays an EndTxn. librdkafka resends it and reports success.
2. The next transaction writes some decisions.
3. The first EndTxn arrives with the same producer epoch and commits them. That transaction is now torn, and must be
   decided again.

So a new producer takes over the transactional id, fencing the old one's requests, after each abort and whenever a
request may still be in flight: after a lost connection, a request timeout, or a transaction slow enough for a retry. It
also does so after a long idle period, because librdkafka does not recover if the cluster or a proxy has closed its
connections or expired the id.

**Extended timeout.** `TransactionPacer` keeps transactions small enough for their timeout. Those that expire many calls
or write a table cannot be split, and get a producer with an extended timeout.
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
_LONG_RECORDS: Final = 200_000
"""Larger transactions get the extended timeout. They occur when many calls expire at once after a long idle period."""
_LONGEST_MS: Final = 900_000
"""Kafka's default for transaction.max.timeout.ms."""
_KEPT_MAX_RECORDS: Final = 2_000
_KEPT_MAX_BYTES: Final = 1 << 20
_LEAST_PATIENCE_S: Final = 10.0
_OVERDUE_S: Final = 3.0
"""How far a librdkafka call may exceed its timeout before it counts as hung."""
_NO_PROGRESS_S: Final = 60.0
"""A throttled transaction fails if none of its records is acknowledged for this long."""
_CONNECT_S: Final = 1.0
_CHECK_AGAIN_S: Final = 1.0
_ABORT_S: Final = 1.0
"""An abort usually takes milliseconds. If it times out, the replacement producer ends the transaction."""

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


def patience_s(transaction_timeout_ms: int) -> float:
    """Return the timeout for one transactional API call. After that, the broker may have aborted the transaction."""
    return max(_LEAST_PATIENCE_S, transaction_timeout_ms / 1000)


class TransactionAbortedError(Exception):
    """The transaction was aborted. Undo its changes in memory, and read the inputs again."""


class ConnectionWatch:
    """A producer's logger, which forwards each line and detects requests that may still be in flight.

    As long as librdkafka can retry, it reports a lost connection only in its log, during `poll()` and before the retry.
    An unrecognized FAIL line counts as a lost connection, because replacing a producer needlessly is cheap.
    """

    def __init__(self) -> None:
        self.lost: str | None = None
        """Why the producer must be replaced before the next transaction, or None."""

    def log(self, level: int, message: str, *arguments: object) -> None:
        """Handle a line. It starts with librdkafka's facility: FAIL for a lost connection, REQTMOUT for a timeout."""
        LIBRDKAFKA_LOGGER.log(level, message, *arguments)
        said = message % arguments if arguments else message
        if said.startswith("REQTMOUT") or (said.startswith("FAIL") and _NEVER_UP.search(said) is None):
            self.lost = said


OpenProducer = Callable[[dict[str, Any]], Producer]


class Transactions:
    """Runs the transactions of one transactional id. The first record implicitly starts a transaction.

    `open_producer` creates each new producer from `config`. `topic` is any writable topic, for metadata requests.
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
        """Whether the current producer has the extended transaction timeout."""
        self._is_for_quota = False
        self._usual_ms, self._longest_ms = transaction_timeout_ms, _LONGEST_MS
        self.pace = Pace(transaction_timeout_ms / 1000)
        self.throttle_listeners: list[Callable[[float], None]] = [self.pace.throttled]
        """Called with each throttle time in seconds. They must not reference this object (see `_create_producer`)."""
        self.stopping: Callable[[], bool] = _never
        """Polled during a throttled flush. True cancels the wait."""
        # Do not close idle connections: a throttled response may take longer than the idle limit.
        self._config = {name: value for name, value in config.items() if name != "connections.max.idle.ms"}
        self._silence_s = (int(config.get("connections.max.idle.ms", 0)) or IDLE_MS) / 1000
        self._timeout_s = patience_s(transaction_timeout_ms)
        self._late_s = _request_timeout_s(config, transaction_timeout_ms) / 2
        """If a transaction takes longer, librdkafka may have resent one of its requests."""
        self._renew()
        self._deadline: float | None = None
        self._is_begun = False
        """Whether the cluster may know of the transaction."""
        self._begun_at = self._ended_at = time.monotonic()
        self._offsets_sent_at: float | None = None
        """When `begin_with_offsets` sent this transaction's offsets."""
        self._kept: list[tuple[str, int, bytes, bytes | None, bytes]] = []
        """(topic, partition, key, value, snapshot) of records that were not handed to the producer yet."""
        self._handed_over = 0
        self.place: Callable[[], tuple[list[TopicPartition], Any]] | None = None
        """Set by the worker. Returns the current input offsets and the consumer group metadata."""
        self._written_to: set[int] = set()
        self._largest = 0, "", 0
        """(size, topic, partition) of the largest record of the transaction."""
        self.left_in: set[int] = set()
        """The partitions that the previous transaction wrote to. Some writes may be visible even after an abort."""
        self.records = 0
        self.bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the transaction should be committed before more is decided."""
        return self.records >= _MAX_RECORDS or self.room_bytes <= 0

    @property
    def room_bytes(self) -> int:
        return self.pace.limit_bytes - self.bytes

    @property
    def is_short(self) -> bool:
        """Whether the transaction is still fully buffered, has room, and is not throttled."""
        return not self._is_begun and not self._is_long and not self.is_full and self.pace.rate is None

    def hurry(self, within_s: float | None) -> None:
        """Limit the total time of all further requests. None removes the limit."""
        self._deadline = None if within_s is None else time.monotonic() + within_s

    def _patience_s(self) -> float:
        if self._deadline is None:
            return self._timeout_s
        return max(0.1, min(self._timeout_s, self._deadline - time.monotonic()))

    def start(self) -> None:
        """Take over the transactional id, which fences its previous producer and ends any open transaction.

        Raises ClusterError on a timeout.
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
        """Send two metadata requests, so that librdkafka has a persistent broker connection.

        Otherwise it looks up the coordinator just after closing its bootstrap connection, and half of all startups wait
        500 ms for a retry.
        """
        if self._topic is not None:
            with suppress(KafkaException):  # init_transactions reports the error
                for _ in range(2):
                    self._producer.list_topics(self._topic, min(_CONNECT_S, self._patience_s()))

    def _renew(self) -> None:
        self._connections = ConnectionWatch()
        longer = {"transaction.timeout.ms": self._longest_ms} if self._is_long else {}
        # Avoid a reference cycle with the producer, or the garbage collector would destroy it in an arbitrary thread.
        throttled = partial(_throttled, self.throttle_listeners)
        self._producer = self._open({**self._config, **longer, "logger": self._connections, "throttle_cb": throttled})

    def _take_over(self, why: str) -> None:
        """Switch to a new producer, which fences the old one's delayed requests."""
        log.info("a new producer takes over the transactional id", why=why)
        old = [self._producer]
        self._renew()
        # A producer's destructor joins its threads, so drop the last reference in the background.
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
        """Serve the producer's callbacks. Raises AccessError if it has failed because of a missing ACL."""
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
        """Abort and raise TransactionAbortedError, so that the caller retries with the extended timeout.

        The normal timeout is short because a dead process's open transaction blocks all readers.
        """
        self._lengthen(self.abort)
        raise TransactionAbortedError(f"more than {_LONG_RECORDS:,} records: it is given more time")

    def _lengthen(self, take_over: Callable[[], None]) -> None:
        """Switch to a producer with the extended timeout, reducing it until the cluster accepts it."""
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
        """Send the offsets (step 1) ahead of the commit. Raises the errors of `commit`.

        `offsets` must cover every partition that the transaction will write to.
        """
        self._begin()
        self._offsets_sent_at = self._send_offsets(offsets, group)
        self._hand_over_kept()

    def commit(self, offsets: list[TopicPartition], group: Any, *, may_lag: bool = False) -> None:
        """Commit with the input offsets. With `offsets_may_lag`, any sent by `begin_with_offsets` are enough.

        What the caller must do on an error:
        - TransactionAbortedError: roll back, and check the partitions against the log, which may have the commit
          anyway.
        - RecordTooLargeError: call `abort` first.
        - FencedError, ClusterError: exit the process.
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
            # Force a new producer with the normal timeout.
            self._connections.lost = "the long transaction is over"
        self._ended()

    def _deliver(self) -> None:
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
        """Send the offsets, and return the monotonic time at which the request started."""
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
        # Drop the traceback, which references the worker: confluent-kafka 2.16 leaks the exception if the abort is
        # fatal.
        error: KafkaError = raised.with_traceback(None).args[0]
        if error.code() in _FENCED_CODES:
            self._ended()  # another process may have the id, so abort nothing
            raise self._leave(step, error)
        # If no record exceeds batch.size, the topic's size limit was just lowered, and a retry may succeed.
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
        """Drop the buffered records. If a transaction is open, abort it and replace the producer.

        Raises FencedError or ClusterError if that fails.
        """
        begun = self._is_begun
        self._ended()
        if not begun:
            return
        self._poll()
        if self._connections.lost is None:
            # Faster than leaving it to the new producer, which waits half a second if a transaction is open.
            error = self._abort(_ABORT_S)
            if error is not None and error.code() in _FENCED_CODES:
                raise self._leave("abort", error)
        self._take_over("a transaction was aborted")

    def leave(self) -> None:
        """Abort the open transaction at shutdown. If that fails, the next producer with this id aborts it."""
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
    """Return how long librdkafka waits for a response before it retries."""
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
