"""A processor that compares each promoted copy with a cold load of the same partition, and logs the differences.

    python -m tests.support.programs.compared_processor POINT GATE --slot NAME ...

It can be held like held_processor.py. Once the file GATE.tear names a topic, it commits a transaction in the middle of
its records for that topic, as a delayed request would, and dies.
"""

import copy
import json
import os
import sys
from pathlib import Path
from typing import Any

from kafka.admin import KafkaAdminClient

from epochfence.engine.process.assignment import Restorer
from epochfence.engine.startup_recovery import RecoveryResult
from epochfence.logger import Logger
from epochfence.wire.codec import CHECKPOINT_KEY, NoLookup, OutputDecoder
from tests.support.processes.processor_process import RunningProcessor
from tests.support.programs import held_processor
from tests.support.servers.hanging_transaction import commit_too_early
from tests.support.servers.sandbox import Sandbox

log = Logger()

TORN = 77


class ComparedProcessor(held_processor.HeldProcessor):
    def __init__(self, sandbox: Sandbox, slot: str, *, point: str = "commit", on_disk: bool = False) -> None:
        directory = sandbox.directory / f"compared-{slot}"
        directory.mkdir()
        where = sandbox.cluster, sandbox.prefix, directory
        super().__init__(*where, point=point, module=__name__, slot=slot, cwd=sandbox.directory)
        self._store = {"EPOCHFENCE_STORE_DIRECTORY": str(directory / "store")} if on_disk else {}
        sandbox.see_to(self)

    def environment(self) -> dict[str, str]:
        return super().environment() | {"EPOCHFENCE_STANDBY": "true"} | self._store

    @property
    def owned(self) -> list[int]:
        return (self.readies() or [[]])[-1]

    def tear(self, topic: str) -> None:
        self.gate.with_suffix(".tear").write_text(topic)

    def count_equal_promotions(self) -> int:
        """Fails if a copy has differed."""
        compared = logged(self, "compared")
        assert [line for line in compared if line["differences"]] == []
        return len(compared)

    def count_cold_loads(self) -> int:
        return sum(not line["promoted"] for line in logged(self, "restored"))


def logged(processor: RunningProcessor, event: str) -> list[dict[str, Any]]:
    lines = processor.stderr.read_text("utf-8").split("\n")[:-1]
    return [json.loads(line) for line in lines if f'"event": "{event}' in line]


def _describe(recovered: RecoveryResult) -> dict[str, object]:
    state = recovered.state
    expiring = {call_id for _, call_id in state.store.list_closed_before(2**60)}
    closed = {call_id: record for call_id in expiring if (record := state.store.get_record(call_id))}
    state.store.abort()
    return {
        "position": (state.head, state.next_offsets, state.partition.stream_time_ms, state.partition.rules_version),
        "open": state.partition.calls,
        "closed": closed,
        "count": state.call_count,
        "lingering": {record.call_id for record in state.store.iter_lingering_calls()},
        "rewrite": recovered.rewrite,
    }


def _compare_promotions() -> None:
    recover_from_copy = Restorer._recover_from_copy

    def compared(restorer: Any, partition: int, *arguments: Any) -> RecoveryResult | None:
        promoted = recover_from_copy(restorer, partition, *arguments)
        if promoted is not None:
            in_memory = copy.copy(restorer)
            in_memory._open_store = lambda _: None
            warm, cold = _describe(promoted), _describe(in_memory._recover(partition, *arguments))
            log.info("compared", partition=partition, differences=[name for name in cold if warm[name] != cold[name]])
        return promoted

    Restorer._recover_from_copy = compared  # type: ignore[method-assign,assignment]


class _TearingProducer(held_processor._HeldProducer):
    order = Path()

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__(config)
        self._servers, self._id = config["bootstrap.servers"], config["transactional.id"]

    def produce(self, topic: str, value: bytes | None, key: bytes, *arguments: Any, **options: Any) -> None:
        super().produce(topic, value, key, *arguments, **options)
        if not self.order.exists() or self.order.read_text() != topic or key == CHECKPOINT_KEY:
            return
        if not topic.endswith("decisions") or not OutputDecoder(NoLookup()).peek(value).checkpoint:
            assert self.flush(30) == 0
            admin = KafkaAdminClient(bootstrap_servers=self._servers.split(","))
            node = admin.describe_transactions([self._id])[self._id].coordinator_id
            coordinator = self.list_topics(topic, 30).brokers[node]
            commit_too_early(f"{coordinator.host}:{coordinator.port}", self._id)
            self.order.unlink()
            os._exit(TORN)


if __name__ == "__main__":
    _compare_promotions()
    _TearingProducer.order = Path(sys.argv[2]).with_suffix(".tear")
    held_processor._HeldProducer = _TearingProducer  # type: ignore[misc]
    held_processor.main()
