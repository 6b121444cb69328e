"""A processor that is asked to stop while it has decisions to commit, and whose commit is then refused once.

As a module it is `epochfence run` with these Kafka clients; nothing else of the product is changed:

    python -m tests.support.programs.leaving_processor STEP --slot NAME ...

The consumer first gives EARLY records of each partition, and the worker commits them without the tables. Then it gives
all others at one go and sends SIGTERM to its own process. So the worker commits these only when it leaves. STEP is the
request that the cluster then refuses: `offsets` or `commit`. A new producer works.
"""

import os
import signal
import sys
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer

EARLY = 5
"""As many records of each partition are committed before the stop."""


class _WholeConsumer(Consumer):
    """Waits in `consume` until every assigned input was at its end, and then gives the messages in two parts."""

    is_stopping = False
    rest: list[Message] | None = None
    came: Message | None = None

    def poll(self, *arguments: Any, **options: Any) -> Message | None:
        if self.rest is None:
            self.came = super().poll(*arguments, **options)
            return self.came
        if not _RefusedProducer.has_committed:
            return None  # nothing waits, so the first part is committed
        return self.rest.pop(0) if self.rest else super().poll(*arguments, **options)

    def consume(self, *arguments: Any, **options: Any) -> list[Message]:
        if self.rest is None:
            return self._first_part()
        if not self.rest:
            return super().consume(*arguments, **options)
        rest, self.rest = self.rest, []
        _WholeConsumer.is_stopping = True
        os.kill(os.getpid(), signal.SIGTERM)
        return rest

    def _first_part(self) -> list[Message]:
        messages: list[Message] = []
        at_end = {_place(self.came)} if self.came is not None and self.came.error() is not None else set()
        while len(at_end) < len(self.assignment()):
            came = super().consume(4_000, 0.1)
            messages += came
            at_end |= {_place(message) for message in came if message.error() is not None}
        late = {_place(message) for message in messages if _is_late(message)}
        is_later = [
            _is_late(message) or (message.error() is not None and _place(message) in late) for message in messages
        ]
        self.rest = [message for message, later in zip(messages, is_later, strict=True) if later]
        return [message for message, later in zip(messages, is_later, strict=True) if not later]


def _place(message: Message) -> tuple[str | None, int | None]:
    return message.topic(), message.partition()


def _is_late(message: Message) -> bool:
    return message.error() is None and (message.offset() or 0) >= EARLY


class _RefusedProducer(Producer):
    step = ""
    has_committed = False
    has_refused = False

    def send_offsets_to_transaction(self, *arguments: Any, **options: Any) -> None:
        self._refuse_once("offsets")
        super().send_offsets_to_transaction(*arguments, **options)

    def commit_transaction(self, *arguments: Any, **options: Any) -> None:
        self._refuse_once("commit")
        super().commit_transaction(*arguments, **options)
        _RefusedProducer.has_committed = True

    def _refuse_once(self, step: str) -> None:
        if _WholeConsumer.is_stopping and step == self.step and not self.has_refused:
            _RefusedProducer.has_refused = True
            raise KafkaException(KafkaError(KafkaError.NOT_COORDINATOR, "a test has moved it", txn_requires_abort=True))


def main() -> None:
    from epochfence.cli.main import main as epochfence
    from epochfence.engine.kafka import fetching
    from epochfence.engine.process import worker

    _, step, *options = sys.argv
    _RefusedProducer.step = step
    worker.Consumer = _WholeConsumer  # type: ignore[attr-defined]
    worker.Producer = _RefusedProducer  # type: ignore[attr-defined]
    fetching.PROCESS_FREEZE_S = 60.0  # the one long fetch is no standstill
    sys.argv = ["epochfence", "run", *options]
    epochfence()


if __name__ == "__main__":
    main()
