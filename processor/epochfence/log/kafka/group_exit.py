"""Closes a consumer that has subscribed to a group.

close() can hang for ever if the callback of a rebalance still waits in the consumer's queue
(confluentinc/librdkafka#4884). It holds the GIL then, so no thread can end the process. The callbacks must run first,
and the consumer must be in a state in which no new one comes.
"""

import time
from contextlib import suppress

from confluent_kafka import Consumer, KafkaException

_PATIENCE_S = 5.0
"""A rebalance usually ends within one heartbeat of the other members, which is 3 s at most."""
_POLL_S = 0.01


def close_member(consumer: Consumer, *, keep_partitions: bool = False) -> None:
    """Leave the group and close. The callbacks may run, and `on_assign` should only assign nothing.

    With `keep_partitions`, a static member that has partitions does not leave. Its next process gets them without a
    rebalance.
    """
    deadline = time.monotonic() + _PATIENCE_S
    with suppress(KafkaException):  # after a fatal error close() runs no callback
        if keep_partitions:
            consumer.pause(consumer.assignment())
            _run_callbacks(consumer, deadline)
        if not (keep_partitions and consumer.assignment()):
            _leave(consumer, deadline)
    consumer.close()


def _leave(consumer: Consumer, deadline: float) -> None:
    """librdkafka postpones `unsubscribe` until a rebalance is over. It forgets its member id when it leaves."""
    consumer.unsubscribe()
    while consumer.memberid() and time.monotonic() < deadline:
        consumer.poll(_POLL_S)
    _run_callbacks(consumer, deadline)


def _run_callbacks(consumer: Consumer, deadline: float) -> None:
    while consumer.poll(0) is not None and time.monotonic() < deadline:
        pass
