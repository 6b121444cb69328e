"""A processor with a producer whose transaction is ended at the wrong moment, once, as by a late request.

As a module it is `epochfence run` with this producer; nothing else of the product is changed:

    python -m tests.support.programs.torn_processor EARLY --slot NAME ...

The fault strikes the first transaction that writes a decision without a checkpoint, from record number WRITTEN on.
EARLY `early`: the transaction is committed when that decision is at the cluster. `late`: it is committed when all of
its records are. The producer says both times that the commit had no answer.
"""

import sys
from typing import Any

from confluent_kafka import KafkaError, KafkaException, Producer

from epochfence.wire.codec import NoLookup, OutputDecoder
from tests.support.servers.hanging_transaction import commit_too_early

WRITTEN = 2_500


class _TornProducer(Producer):
    early = False
    is_struck = False
    is_over = False
    written = 0

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__(config)
        self._where = config["bootstrap.servers"], config["transactional.id"]

    def produce(self, topic: str, value: bytes | None, *arguments: Any, **options: Any) -> None:
        super().produce(topic, value, *arguments, **options)
        _TornProducer.written += 1
        if self.is_struck or self.written < WRITTEN or not _is_unsealed_decision(topic, value):
            return
        _TornProducer.is_struck = True
        if self.early:
            assert self.flush(30) == 0
            commit_too_early(*self._where)

    def commit_transaction(self, *arguments: Any, **options: Any) -> None:
        if self.is_over or not self.is_struck:
            super().commit_transaction(*arguments, **options)
            return
        _TornProducer.is_over = True
        if not self.early:
            super().commit_transaction(*arguments, **options)
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT, "a test gives no answer"))


def _is_unsealed_decision(topic: str, value: bytes | None) -> bool:
    return topic.endswith("decisions") and not OutputDecoder(NoLookup()).peek(value).checkpoint


def main() -> None:
    from epochfence.cli.main import main as epochfence
    from epochfence.engine.process import worker

    _, moment, *options = sys.argv
    _TornProducer.early = moment == "early"
    worker.Producer = _TornProducer  # type: ignore[attr-defined]
    sys.argv = ["epochfence", "run", *options]
    epochfence()


if __name__ == "__main__":
    main()
