"""The log in memory with one partition of fixed topics, for tests of a task and a recovery."""

import json

from epochfence.log import memory
from epochfence.log.interface import TopicLayout
from epochfence.wire.codec import get_frame
from epochfence.wire.schemas import INPUT_TOPICS, load_schema
from tests.support.independent.log import Log, Record

PREFIX = "m."
FACTS = TopicLayout(
    tuple(PREFIX + topic for topic in INPUT_TOPICS),
    tuple(f"id-of-{topic}" for topic in INPUT_TOPICS),
    PREFIX + "decisions",
    "id-of-decisions",
    PREFIX + "epoch-table",
    1,
)


class MemoryLog(memory.MemoryLog):
    """Also gives its topics to the independent checker."""

    def __init__(self) -> None:
        super().__init__(FACTS)

    def as_checked(self) -> Log:
        topics = {
            name.removeprefix(PREFIX): [[Record(*record) for record in records]]
            for name, records in self.topics.items()
        }
        topics["schemas"] = [
            [self._schema(i, name) for i, name in enumerate(("decision", "call_record", "checkpoint"))]
        ]
        ids = dict(zip(INPUT_TOPICS, FACTS.input_topic_ids, strict=True)) | {"decisions": FACTS.decisions_topic_id}
        return Log(PREFIX, topics, ids)

    @staticmethod
    def _schema(offset: int, name: str) -> Record:
        return Record(offset, 0, get_frame(name)[2:].hex().encode(), json.dumps(load_schema(name)).encode())
