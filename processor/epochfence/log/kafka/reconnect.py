"""Consumer and admin client wrappers that survive broker restarts.

A broker that is shutting down briefly reports an empty cluster. librdkafka 2.16 then drops all known brokers, and some
clients never reconnect (confluentinc/librdkafka#5301). They get neither errors nor records, just as on an idle topic.

So an idle consumer is probed periodically, and replaced if the probe fails on it but succeeds on a new one. An admin
client is replaced after any request that gets no response.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any, cast

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, ThrottleEvent, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.errors import ClusterError, starting_a_thread
from epochfence.log.kafka.errors import NO_ANSWER
from epochfence.log.kafka.fork_guard import ClientOwner
from epochfence.log.kafka.group_exit import close_member
from epochfence.log.kafka.options import open_client
from epochfence.logger import Log

log = Log()

_ASK_EVERY_S = 5.0
ASK_TIMEOUT_S = 3.0
_COMES_WITHIN_S = 10.0
"""Available records should arrive within this time, even during a leader election."""
_UNANSWERED_S = 30.0
"""Probe less often while a leader is dead, since each failed probe blocks the reader for seconds."""
_IDLE_S = 30.0
"""After this time without a request an admin client may have lost its connection."""

Place = tuple[str, int]
"""(topic, partition)."""
Rebalanced = Callable[["LastingConsumer", list[TopicPartition]], None]


class Hearing:
    """Distinguishes a disconnected consumer from one that is merely idle."""

    _throttled_until_s = 0.0
    """Process-wide, because all consumers share one quota."""

    @staticmethod
    def throttled(event: ThrottleEvent) -> None:
        """Suspend probes (`throttle_cb`). A throttled connection is muted while a new one works, just like a stall."""
        if event.throttle_time > 0:
            until_s = time.monotonic() + event.throttle_time + _COMES_WITHIN_S
            Hearing._throttled_until_s = max(Hearing._throttled_until_s, until_s)

    def __init__(self) -> None:
        self._ask_at_s = time.monotonic() + _ASK_EVERY_S
        self._unread: dict[Place, int] = {}
        """The position of each partition that had unread records at the last check."""

    @property
    def is_due(self) -> bool:
        """Whether it is time to call `detect_stall`. Check this only after an empty poll."""
        return time.monotonic() >= max(self._ask_at_s, Hearing._throttled_until_s)

    def lost(self, consumer: Consumer, positions: Mapping[Place, int], config: Mapping[str, Any]) -> str | None:
        """Return the reason why the consumer must be replaced, or None.

        A symptom counts only if a new consumer with `config` can reach the cluster.
        """
        why = self._suspicion(consumer, positions)
        if why is None:
            self._ask_at_s = time.monotonic() + (_COMES_WITHIN_S if self._unread else _ASK_EVERY_S)
            return None
        # If the consumer still reaches some broker, the cause may be a dead leader, which affects every client. In that
        # case a new consumer must reach all leaders to justify a replacement.
        reaches_one = _is_answered(partial(_ask_any_broker, consumer))
        is_lost = _another_is_answered(
            config, partial(_stable_ends, places=positions) if reaches_one else _ask_any_broker
        )
        self._ask_at_s = time.monotonic() + (_UNANSWERED_S if reaches_one else _ASK_EVERY_S)
        if not is_lost:
            return None
        return why

    def _suspicion(self, consumer: Consumer, positions: Mapping[Place, int]) -> str | None:
        """Return a message if a lagging partition has not advanced since the last check, or an offset request fails."""
        late = [place for place, before in self._unread.items() if positions.get(place) == before]
        self._unread = {}
        if late:
            return f"no record of {late[0][0]}[{late[0][1]}] has arrived, although there are more"
        try:
            ends = _stable_ends(consumer, positions)
        except KafkaException as error:
            return f"it gets no answer ({error.args[0].str()})"
        self._unread = {place: positions[place] for place, end in ends.items() if positions[place] < end}
        return None

    def paused(self, place: Place) -> None:
        """Exempt a paused partition from the next progress check."""
        self._unread.pop(place, None)

    def stood_still(self) -> None:
        """Skip the next progress check, since no position could advance while the process was suspended."""
        self._unread = {}


ANY_TOPIC = "__consumer_offsets"
"""Naming one topic keeps a metadata response small. The client needs no permission on it."""


def _ask_any_broker(consumer: Consumer) -> None:
    consumer.list_topics(ANY_TOPIC, ASK_TIMEOUT_S)


def _stable_ends(consumer: Consumer, places: Iterable[Place]) -> dict[Place, int]:
    """Return each partition's last stable offset. Raises KafkaException if any leader does not respond."""
    # In this request the offset field holds a time, and -1 means the end.
    asked = [TopicPartition(topic, number, -1) for topic, number in places]
    if not asked:
        _ask_any_broker(consumer)
        return {}
    told = consumer.offsets_for_times(asked, ASK_TIMEOUT_S)
    return {(place.topic, place.partition): place.offset for place in told if place.error is None}


def _another_is_answered(config: Mapping[str, Any], ask: Callable[[Consumer], object]) -> bool:
    try:
        another = open_client(Consumer, dict(config))
    except ClusterError:  # the machine has no memory or threads for it
        return False
    try:
        return _is_answered(partial(ask, another))
    finally:
        _close_aside(another.close)


def _is_answered(ask: Callable[[], object]) -> bool:
    try:
        ask()
    except KafkaException:
        return False
    return True


def _close_aside(close: Callable[[], None]) -> None:
    """A consumer without a broker may take long to close, so do not wait for it."""
    with starting_a_thread():
        threading.Thread(target=close, name="old consumer", daemon=True).start()


class LastingConsumer(ClientOwner):
    """A subset of confluent_kafka.Consumer that replaces the underlying consumer when it stalls. Not thread-safe.

    The replacement resumes at the same positions, or rejoins the group if subscribed.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        super().__init__()
        self._config = {**config, "throttle_cb": Hearing.throttled}
        self._consumer = open_client(Consumer, self._config)
        self._hearing = Hearing()
        self._positions: dict[Place, int] = {}
        self._paused: frozenset[Place] = frozenset()
        self._subscribe: Callable[[], None] | None = None
        self._assigned = 0
        self._is_closed = False

    def subscribe(self, topics: list[str], on_assign: Rebalanced, on_revoke: Rebalanced) -> None:
        """Join the group. The callbacks receive this wrapper, and never fire for a replaced or closed consumer."""

        def is_in_use(consumer: Consumer) -> bool:
            return consumer is self._consumer and not self._is_closed

        def assigned(consumer: Consumer, partitions: list[TopicPartition]) -> None:
            if is_in_use(consumer):
                on_assign(self, partitions)
            else:
                consumer.assign([])

        def revoked(consumer: Consumer, partitions: list[TopicPartition]) -> None:
            if is_in_use(consumer):
                on_revoke(self, partitions)
            else:
                consumer.unassign()

        def subscribe() -> None:
            self._consumer.subscribe(topics, on_assign=assigned, on_revoke=revoked)

        self._subscribe = subscribe
        subscribe()

    def assign(self, partitions: list[TopicPartition]) -> None:
        self._consumer.assign(partitions)
        self._assigned += 1
        self._positions = {(place.topic, place.partition): place.offset for place in partitions}
        self._paused = frozenset()

    def unassign(self) -> None:
        self._consumer.unassign()
        self._positions = {}

    def assignment(self) -> list[TopicPartition]:
        return self._consumer.assignment()

    def pause(self, partitions: list[TopicPartition]) -> None:
        """Pause these partitions. They stay paused across a reconnect."""
        self._consumer.pause(partitions)
        places = [(place.topic, place.partition) for place in partitions]
        self._paused = self._paused.union(places)
        for place in places:
            self._hearing.paused(place)

    def resume(self, partitions: list[TopicPartition]) -> None:
        self._consumer.resume(partitions)
        self._paused = self._paused.difference((place.topic, place.partition) for place in partitions)

    def get_watermark_offsets(self, partition: TopicPartition, timeout_s: float) -> tuple[int, int]:
        return self._consumer.get_watermark_offsets(partition, timeout_s, cached=False)

    def take(self, most: int, patience_s: float) -> list[Message]:
        """Return the available messages. Unlike consume(), wait only for the first one, not for a full batch."""
        first = self._consumer.poll(patience_s)
        if first is None:
            self._listen()
            return []
        assigned = self._assigned
        messages = [first, *(self._consumer.consume(most - 1, 0) if most > 1 else ())]
        if assigned != self._assigned:
            # A rebalance ran inside consume(), so the messages belong to the old assignment.
            return []
        self._note(messages)
        return messages

    def _note(self, messages: list[Message]) -> None:
        """Advance each partition's position to its last record or EOF event."""
        untold = set(self._positions)
        for message in reversed(messages):
            if not untold:
                return
            place = (message.topic() or "", message.partition() or 0)
            offset = message.offset()
            error = message.error()
            if place in untold and offset is not None and (error is None or error.code() == KafkaError._PARTITION_EOF):
                self._positions[place] = offset + 1 if error is None else offset
                untold.discard(place)

    def _listen(self) -> None:
        if not self._hearing.is_due:
            return
        fetched = {place: offset for place, offset in self._positions.items() if place not in self._paused}
        why = self._hearing.lost(self._consumer, fetched, self._config)
        if why is None:
            return
        log.warning("a consumer has lost the cluster and is replaced", why=why)
        lost = self._consumer
        self._consumer = open_client(Consumer, self._config)
        self._hearing = Hearing()
        self._continue()
        _close_aside(partial(self._close, lost))

    def _continue(self) -> None:
        if self._subscribe is not None:
            self._positions = {}
            self._subscribe()
            return
        paused = [TopicPartition(*place) for place in self._paused]
        self._consumer.assign([TopicPartition(*place, offset) for place, offset in self._positions.items()])
        self._consumer.pause(paused)

    def position(self, topic: str, number: int) -> int:
        return self._positions[topic, number]

    def close(self) -> None:
        """Close the consumer. Does nothing if it is already closed or was inherited through fork()."""
        if not self.is_inherited and not self._is_closed:
            self._is_closed = True
            self._close(self._consumer)

    def _close(self, consumer: Consumer) -> None:
        if self._subscribe is None:
            consumer.close()
        else:
            close_member(consumer)


def lasting_admin(config: Mapping[str, Any], first: AdminClient | None = None) -> AdminClient:
    """Return an AdminClient proxy that reconnects after an unanswered request or a long idle period."""
    return cast(AdminClient, _LastingAdmin(dict(config), first))


def close_admin(admin: AdminClient) -> None:
    """Close a reconnecting admin's connections. Blocks briefly. A later request reopens them."""
    cast(_LastingAdmin, admin).close()


def abandon_request(admin: object, request: "Future[Any]") -> None:
    """Let a reconnecting admin drop its client without waiting for `request`. Does nothing for a plain client."""
    if isinstance(admin, _LastingAdmin):
        admin.abandon(request)


class _AdminRequests:
    """Tracks the pending requests of one admin client.

    Must not reference the client: `_on_done` runs on librdkafka's thread, and releasing the last reference there would
    abort the process.
    """

    def __init__(self) -> None:
        self.open: set[Future[Any]] = set()
        self.had_no_answer = False

    def add(self, future: "Future[Any]") -> None:
        self.open.add(future)
        future.add_done_callback(self._done)

    def _done(self, future: "Future[Any]") -> None:
        self.note(future.exception())
        self.open.discard(future)

    def note_finished(self) -> None:
        """Process completed futures now. A future wakes its waiter first, so a retry can arrive before `_on_done`."""
        for future in list(self.open):
            if future.done() and not future.cancelled():
                self._done(future)

    def note(self, error: BaseException | None) -> None:
        if isinstance(error, KafkaException) and error.args[0].code() in NO_ANSWER:
            self.had_no_answer = True

    @property
    def are_done(self) -> bool:
        return all(future.done() for future in list(self.open))


class _LastingAdmin(ClientOwner):
    def __init__(self, config: dict[str, Any], first: AdminClient | None) -> None:
        super().__init__()
        self._config = config
        self._asked_at_s = time.monotonic()
        self._lock = threading.Lock()
        self._requests = _AdminRequests()
        self._clients = {} if first is None else {self._requests: first}
        """Clients by request tracker. Replacing `_requests` retires a client, which stays until its requests finish."""

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._ask, name)

    def close(self) -> None:
        if self.is_inherited:
            return
        with self._lock:
            self._requests = _AdminRequests()
            self._drop_earlier()

    def abandon(self, request: "Future[Any]") -> None:
        with self._lock:
            for requests in self._clients:
                requests.open.discard(request)
        self.close()

    def _drop_earlier(self) -> None:
        for requests in list(self._clients):
            if requests is not self._requests and requests.are_done and not self.is_inherited:
                del self._clients[requests]

    def _ask(self, name: str, *arguments: Any, **options: Any) -> Any:
        """Call an AdminClient method, first replacing a client that was idle or unresponsive."""
        # A placeholder request, so that no other thread drops the client during this call.
        asking: Future[None] = Future()
        with self._lock:
            self._requests.note_finished()
            if self._requests.had_no_answer or time.monotonic() - self._asked_at_s > _IDLE_S:
                self._requests = _AdminRequests()
            self._drop_earlier()
            requests = self._requests
            self._asked_at_s = time.monotonic()
            if requests not in self._clients:
                self._clients[requests] = open_client(AdminClient, self._config)
            requests.add(asking)
        try:
            answer = getattr(self._clients[requests], name)(*arguments, **options)
            for future in _futures_in(answer):
                requests.add(future)
            return answer
        except KafkaException as error:
            requests.note(error)
            raise
        finally:
            asking.set_result(None)


def _futures_in(answer: Any) -> Iterator["Future[Any]"]:
    if isinstance(answer, Future):
        yield answer
    elif isinstance(answer, Mapping):
        for value in cast(Iterable[Any], answer.values()):
            yield from _futures_in(value)
