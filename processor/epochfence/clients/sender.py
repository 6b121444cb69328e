"""Produce events to the input topics, preserving the order of each call's events.

`Sender` wraps a Kafka producer, and `JsonLinesSender` feeds it from JSON Lines input. Each event type has its own
topic, partitioned by call_id. An acknowledged event is on all required replicas, and the processor will write exactly
one decision for it to the `decisions` topic.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from confluent_kafka import KafkaError, KafkaException, Message

from epochfence.clients.connections.interface import Acknowledged
from epochfence.clients.encryption.event_encryptor import EventEncryptor
from epochfence.errors import ClusterError, EpochfenceError, UsageError, get_missing, tag_not_found
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.log.kafka.input_topics import InputTopics, OutgoingRecord
from epochfence.log.kafka.options import sender_config
from epochfence.log.kafka.producer import EventProducer
from epochfence.protocol.admission import Parameters, find_fault
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import Reason
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.text.formatting import pluralize, printable
from epochfence.text.input import LINE_MAX_BYTES, LineInput, TextError
from epochfence.wire.errors import EncodeError
from epochfence.wire.jsonl import LineError, parse_event_line

if TYPE_CHECKING:
    from epochfence.clients.connections.file_sender import FileSender

__all__ = ["LINE_MAX_BYTES", "JsonLinesSender", "LineInput", "Sender"]

_IDLE_POLL_S = 0.01
_BACKPRESSURE_POLL_S = 0.1
_FLUSH_STEP_S = 0.2
_WAITING_MAX = 10_000
_WAITING_MAX_BYTES = 32 << 20
_BATCH_BYTES = 1_000_000  # librdkafka's own default for the largest batch


class _PendingRecord(NamedTuple):
    request_id: int
    record: OutgoingRecord


@dataclass(slots=True)
class _CallOutbox:
    """One call's unacknowledged events: `in_flight` were produced to `topic`, and `waiting` are queued behind them."""

    topic: str
    in_flight: int = 0
    waiting: deque[_PendingRecord] = field(default_factory=deque)


class Sender:
    """Sends events with an idempotent producer, so retries neither duplicate nor reorder them.

    Kafka has no ordering across topics, so a Timeout could overtake its ToolCall and cancel the call before it opens.
    To keep each call's events in `send` order:

    1. If a call has events in flight to another topic, its next event waits until they are acknowledged.
    2. An acknowledgement only marks the call as ready, because the producer must not be called from its own callback.
    3. After each poll, ready calls send their waiting events, up to the next change of topic.
    4. If an event fails, its call's waiting events fail too, because they may depend on it.

    Either `on_ack` or `on_failure` is called once per event, from `send`, `poll` or `flush`. An event fails after
    delivery.timeout.ms (30 s). `send` blocks while a buffer is full: 100,000 events or 64 MiB in the producer, 10,000
    events or 32 MiB waiting here.

    Raises UsageError if an input topic is missing, and ClusterError if the cluster does not respond within 10 s.
    """

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        on_ack: Callable[[Acknowledged], None],
        on_failure: Callable[[int, EpochfenceError], None],
    ) -> None:
        self._topics = InputTopics(settings, bootstrap)
        config = sender_config(settings, bootstrap)
        # A topic with a lower size limit than in topics/*.yaml rejects a whole batch without identifying the oversized
        # event. With this cap, a batch that exceeds the limit contains only that event.
        config["batch.size"] = min(int(config.get("batch.size", _BATCH_BYTES)), self._topics.smallest_max_bytes)
        self._producer = EventProducer(config)
        self._on_ack = on_ack
        self._on_failure = on_failure
        self._outboxes: dict[bytes, _CallOutbox] = {}
        self._ready: dict[bytes, None] = {}  # the keys of calls that may send their next events, in order
        self._waiting_count = 0
        self._waiting_bytes = 0

    @property
    def in_flight(self) -> int:
        """The number of pending events, plus callbacks that are waiting for `poll`."""
        return len(self._producer) + self._waiting_count

    def send(self, request_id: int, event: Event) -> None:
        """Send an event. `request_id` identifies it in the `on_ack` or `on_failure` callback.

        Raises without sending: UsageError if the event is too large or write access is denied, EncodeError if a value
        cannot be encoded, and ClusterError if the producer has failed.
        """
        if not self._topics.is_write_verified(type(event)):
            self._topics.require_write_access(type(event))
        outgoing = _PendingRecord(request_id, self._topics.build_record(event))
        outbox = self._outboxes.get(outgoing.record.key)
        if outbox is not None and (outbox.waiting or outbox.topic != outgoing.record.topic):
            self._enqueue(outbox, outgoing)
        else:
            while not self._produce(outgoing):
                self.poll(_BACKPRESSURE_POLL_S)
        self.poll(0)

    def poll(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for acknowledgements, and report them."""
        self._producer.poll(timeout_s)
        self._send_ready_calls()

    def flush(self) -> None:
        """Wait until every event is acknowledged or has failed."""
        while self.in_flight:
            self._producer.flush(_FLUSH_STEP_S)
            self._send_ready_calls()

    def _enqueue(self, outbox: _CallOutbox, outgoing: _PendingRecord) -> None:
        outbox.waiting.append(outgoing)
        self._waiting_count += 1
        self._waiting_bytes += len(outgoing.record.value)
        while self._waiting_count > _WAITING_MAX or self._waiting_bytes > _WAITING_MAX_BYTES:
            self.poll(_BACKPRESSURE_POLL_S)

    def _send_ready_calls(self) -> None:
        while self._ready:
            key = next(iter(self._ready))
            outbox = self._outboxes[key]
            if outbox.waiting:  # empty if an event of the call has failed
                outbox.topic = outbox.waiting[0].record.topic
            while outbox.waiting and outbox.waiting[0].record.topic == outbox.topic:
                try:
                    if not self._produce(outbox.waiting[0]):
                        return  # no room: the call stays first in the order
                except EpochfenceError as error:
                    self._on_failure(self._pop_waiting(outbox).request_id, error)
                    self._fail_waiting(outbox)
                else:
                    self._pop_waiting(outbox)
            del self._ready[key]
            if not outbox.in_flight and not outbox.waiting:
                del self._outboxes[key]

    def _pop_waiting(self, outbox: _CallOutbox) -> _PendingRecord:
        outgoing = outbox.waiting.popleft()
        self._waiting_count -= 1
        self._waiting_bytes -= len(outgoing.record.value)
        return outgoing

    def _fail_waiting(self, outbox: _CallOutbox) -> None:
        while outbox.waiting:
            request_id = self._pop_waiting(outbox).request_id
            error = ClusterError("not sent, because an earlier event of the same call was not sent")
            self._on_failure(request_id, error)

    def _produce(self, outgoing: _PendingRecord) -> bool:
        """Return False if the producer's buffer is full. Raises UsageError or ClusterError."""
        topic, partition, key, value = outgoing.record
        try:
            self._producer.produce(topic, value, key, partition, partial(self._on_delivery, outgoing))
        except BufferError:
            return False
        except KafkaException as error:
            raise self._topics.translate_delivery_error(outgoing.record, error.args[0]) from None
        self._outboxes.setdefault(key, _CallOutbox(topic)).in_flight += 1
        return True

    def _on_delivery(self, outgoing: _PendingRecord, error: KafkaError | None, message: Message | None) -> None:
        request_id, record = outgoing
        outbox = self._outboxes[record.key]
        outbox.in_flight -= 1
        if error is not None:
            self._on_failure(request_id, self._topics.translate_delivery_error(record, error))
            self._fail_waiting(outbox)
        else:
            offset = None if message is None else message.offset()
            assert offset is not None
            self._on_ack(Acknowledged(request_id, record.topic, record.partition, offset))
        if not outbox.in_flight:
            if outbox.waiting:
                self._ready[record.key] = None
            elif record.key not in self._ready:
                del self._outboxes[record.key]


class JsonLinesSender:
    """Sends one event per line, numbered from 0, and counts acknowledgements by topic.

    Stops at the first line that is malformed or cannot be sent. An event that is only too large or too old by the local
    settings is still sent, because the processor's settings may differ. `on_warning` then receives the line number and
    the reason.
    """

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        on_ack: Callable[[Acknowledged], None],
        on_warning: Callable[[int, str], None] = lambda number, reason: None,
    ) -> None:
        self._on_ack = on_ack
        self._on_warning = on_warning
        self._parameters = Parameters(settings.retention_ms, settings.max_body_bytes)
        if is_file_address(bootstrap):
            self._parameters = ProcessorOptions.from_settings(settings).parameters
        self._sender = self._create_sender(settings, bootstrap)
        location = (
            {"log": bootstrap, "bootstrap_servers": None}
            if is_file_address(bootstrap)
            else {"log": None, "bootstrap_servers": bootstrap}
        )
        self._encrypt = EventEncryptor(settings.model_copy(update=location))
        self._failure: tuple[int, EpochfenceError] | None = None
        self._lines_read = 0
        self.acknowledged: Counter[str] = Counter()

    def _create_sender(self, settings: Settings, address: str) -> "Sender | FileSender":
        if not is_file_address(address):
            return Sender(settings, address, self._record_ack, self._record_failure)
        from epochfence.clients.connections.file_sender import FileSender

        return FileSender(settings, resolve_log_path(address), self._record_ack, self._record_failure)

    def is_busy(self) -> bool:
        return self._sender.in_flight > 0

    def run(self, lines: Iterable[bytes | None]) -> None:
        """Send all lines and wait for their acknowledgements. A None item means that no input is available yet.

        Stops at an invalid line. Raises UsageError or ClusterError, with the line number and the count of acknowledged
        events in the message.
        """
        try:
            for line in lines:
                if line is None:
                    self._sender.poll(_IDLE_POLL_S)
                elif line:
                    self._send(line)
                else:
                    self._lines_read += 1  # a blank line keeps its number
                self._raise_if_failed()
        except TextError as error:
            self._reject_line(UsageError(str(error)))
        self.finish()

    def finish(self) -> None:
        """Wait for the events in flight. Raises the errors of `run`."""
        self._sender.flush()
        self._raise_if_failed()

    def _send(self, line: bytes) -> None:
        """Send the event in one line. Raises UsageError if every processor would reject it as malformed."""
        now_ms = wall_clock_ms()
        try:
            event = parse_event_line(line, self._lines_read, now_ms=now_ms).event
            violation = find_fault(event, now_ms, self._parameters)
            if violation is not None and violation.reason is Reason.MALFORMED:
                raise TextError(violation.message)
            self._sender.send(self._lines_read, self._encrypt(event))
            if violation is not None:
                self._on_warning(self._lines_read, violation.message)
        except LineError as error:
            example = (
                'Example: {"type":"timeout","call_id":"7","epoch":1}. A result or compensation also needs "outcome" '
                'and "incarnation", the offset that `send --json` prints for its tool_call'
            )
            self._reject_line(UsageError(f"{error}. {example}"))
        except (TextError, EncodeError) as error:
            self._reject_line(UsageError(str(error)))
        except EpochfenceError as error:
            self._reject_line(error)
        self._lines_read += 1

    def _reject_line(self, error: EpochfenceError) -> None:
        self.finish()
        count = self.acknowledged.total()
        progress = f"This line and the lines after it were not sent. Acknowledged: {pluralize(count, 'event')}"
        raise _build_line_error(self._lines_read, error, progress)

    def _raise_if_failed(self) -> None:
        if self._failure is None:
            return
        self._sender.flush()  # so that the message has the right count
        number, error = self._failure
        progress = f"{self.acknowledged.total()} acknowledged, of {pluralize(self._lines_read, 'line')} read"
        raise _build_line_error(number, error, progress)

    def _record_ack(self, ack: Acknowledged) -> None:
        self.acknowledged[ack.topic] += 1
        self._on_ack(ack)

    def _record_failure(self, number: int, error: EpochfenceError) -> None:
        if self._failure is None or number < self._failure[0]:
            self._failure = (number, error)


def _build_line_error(number: int, error: EpochfenceError, progress: str) -> EpochfenceError:
    # The reason may repeat a name from the line, which may contain control characters.
    message = f"line {number} (counted from 0): {printable(str(error))}. {progress}"
    return tag_not_found(get_missing(error), type(error)(message))
