"""Close a consumer group member without deadlocking.

`Consumer.close()` can hang forever, holding the GIL, if a rebalance callback is still queued
(confluentinc/librdkafka#4884). So first drain the callbacks and make sure that no new ones arrive.
"""

import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from confluent_kafka import Consumer, KafkaException

_LEAVE_TIMEOUT_S = 5.0
"""A rebalance usually ends within one heartbeat of the other members, which is 3 s at most."""
_POLL_S = 0.01
_REPORTING_CALLBACKS = ("stats_cb", "error_cb", "throttle_cb")


class ReportLimit:
    """Drops a consumer's statistics, errors and log lines after `deadline`, on the monotonic clock.

    Even `poll(0)` returns only when the queue of callbacks is empty. If a user's callback is slower than librdkafka
    queues it, that never happens.
    """

    def __init__(self) -> None:
        self.deadline = math.inf

    def apply_to(self, config: Mapping[str, Any]) -> dict[str, Any]:
        limited = dict(config)
        for name in _REPORTING_CALLBACKS:
            if callable(config.get(name)):
                limited[name] = partial(self._report, config[name])
        if config.get("logger") is not None:
            limited["logger"] = SimpleNamespace(log=partial(self._report, config["logger"].log))
        return limited

    def _report(self, callback: Callable[..., object], *arguments: object) -> None:
        if time.monotonic() < self.deadline:
            callback(*arguments)


def close_member(consumer: Consumer, *, keep_partitions: bool = False) -> None:
    """Leave the group and close. Rebalance callbacks may still run; `on_assign` should then assign an empty list.

    With `keep_partitions`, a static member that has partitions stays in the group, so that it gets them back after a
    restart without a rebalance.
    """
    deadline = time.monotonic() + _LEAVE_TIMEOUT_S
    with suppress(KafkaException):  # after a fatal error close() runs no callback
        if keep_partitions:
            consumer.pause(consumer.assignment())
            _run_callbacks(consumer.poll, deadline)
        if not (keep_partitions and consumer.assignment()):
            _leave_group(consumer, deadline)
    consumer.close()


def close_after_callbacks(consumer: Consumer, reports: ReportLimit) -> None:
    """Run the queued callbacks of a consumer with a user's config, and close it even if one raises.

    Auto commit must be off, because this discards the messages that it polls. `reports` was applied to the config.

    Unlike `close_member`, this leaves the membership to `Consumer.close()`, because the user chose the group's
    protocol and whether the member is static. So a rebalance that arrives after the last poll can still meet the close.

    As with `Consumer.close()`, a callback's error reaches the caller, and no other method of a subclass runs.
    """
    reports.deadline = time.monotonic() + _LEAVE_TIMEOUT_S
    try:
        if _is_open(consumer):
            with suppress(KafkaException):  # a fatal error has stopped the fetching already
                Consumer.pause(consumer, Consumer.assignment(consumer))
            _run_callbacks(partial(Consumer.poll, consumer), reports.deadline)
    finally:
        consumer.close()


def _is_open(consumer: Consumer) -> bool:
    try:
        Consumer.memberid(consumer)
    except (RuntimeError, TypeError):  # it is closed, or it is a proxy or a test double without its own queue
        return False
    return True


def _leave_group(consumer: Consumer, deadline: float) -> None:
    """Unsubscribe and poll until the member id is cleared, since librdkafka defers leaving during a rebalance."""
    consumer.unsubscribe()
    while consumer.memberid() and time.monotonic() < deadline:
        consumer.poll(_POLL_S)
    _run_callbacks(consumer.poll, deadline)


def _run_callbacks(poll: Callable[[float], object], deadline: float) -> None:
    while poll(0) is not None and time.monotonic() < deadline:
        pass
