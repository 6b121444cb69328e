"""A gateway and a compensator that follow "A client in another language" in docs/protocol.md, and nothing else.

They use a plain consumer and producer, the `avro` package and SQLite, and import nothing of the product. Numbers in
the comments are the steps of that section. `step` does one round of the loop.
"""

import sqlite3
import time
import uuid

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition

from tests.support.independent.codec import Codec


class Participant:
    action = topic = schema = ""

    def __init__(self, bootstrap, prefix, journal):
        self.prefix, self.codec = prefix, Codec()
        self.journal = sqlite3.connect(journal, isolation_level=None)
        self.journal.execute("CREATE TABLE IF NOT EXISTS runs (key TEXT PRIMARY KEY, execution_id, outcome, payload)")
        self.producer = Producer({"bootstrap.servers": bootstrap, "acks": "all", "partitioner": "murmur2_random"})
        reading = {"isolation.level": "read_committed", "enable.partition.eof": True, "enable.auto.commit": False}
        self.consumer = Consumer(
            {"bootstrap.servers": bootstrap, "group.id": f"{prefix}unused", "fetch.wait.max.ms": 20, **reading}
        )
        schemas = {record.key(): record.value() for record in self.read_to_end("schemas", 0, OFFSET_BEGINNING)}
        assert schemas.get(b"unfinished import") is None
        self.codec.learn(schemas.items())
        partitions = self.consumer.list_topics(f"{prefix}decisions", 60).topics[f"{prefix}decisions"].partitions
        self.positions = dict.fromkeys(partitions, OFFSET_BEGINNING)
        self.runs = {partition: [] for partition in partitions}
        self.heads = dict.fromkeys(partitions, (0, bytes(32)))
        self.log_id = ""
        self.open = {}
        self.answered = set()

    def close(self):
        self.consumer.close()
        self.journal.close()

    def read_to_end(self, topic, partition, offset):
        self.consumer.assign([TopicPartition(self.prefix + topic, partition, offset)])
        while not (record := self.consumer.poll(60)).error():
            yield record
        assert record.error().code() == KafkaError._PARTITION_EOF

    def read(self):
        for partition, offset in self.positions.items():
            for record in self.read_to_end("decisions", partition, offset):
                self.positions[partition] = record.offset() + 1
                for decision in self.seal(partition, self.codec.decode("decision", record.value())):
                    if decision["status"] is not None:
                        self.apply(decision)

    def seal(self, partition, decision):
        run, (seq, chain) = self.runs[partition], self.heads[partition]
        if run and decision["seq"] <= run[-1]["seq"]:
            run.clear()
        run.append(decision)
        if (checkpoint := decision["checkpoint"]) is None:
            return []
        self.runs[partition] = []
        is_whole = [one["seq"] for one in run] == list(range(seq + 1, seq + 1 + len(run)))
        if not is_whole or checkpoint["continues"] not in (None, chain):
            return []
        self.heads[partition] = decision["seq"], checkpoint["chain"]["decisions"]
        self.log_id = checkpoint["decisions_topic_id"].split(" ")[0]
        return run

    def apply(self, decision):
        call_id, dispatch = decision["call_id"], decision["dispatch"]
        if call_id in self.open and ends(self.open[call_id], decision):
            del self.open[call_id]
        is_operators = decision["cause"] == "OPERATOR" and decision["input"]["event_id"].startswith("keeping/")
        if dispatch is not None and dispatch["action"] == self.action and not is_operators:
            self.open[call_id] = dispatch

    def step(self):
        self.read()
        for call_id in list(self.open):
            self.read()
            dispatch = self.open.get(call_id)
            if dispatch is not None and (call_id, dispatch["incarnation"], dispatch["epoch"]) not in self.answered:
                self.serve(call_id, dispatch)

    def answer(self, call_id, incarnation, epoch, execution_id, outcome, payload=None):
        event = {"event_id": uuid.uuid4().hex, "call_id": call_id, "epoch": epoch, "incarnation": incarnation}
        event |= {"execution_id": execution_id, "outcome": outcome, "payload": payload, "source": "elsewhere"}
        event["occurred_at_ms"] = int(time.time() * 1000)
        self.producer.produce(self.prefix + self.topic, self.codec.encode(self.schema, event), call_id)
        assert self.producer.flush(60) == 0
        self.answered.add((call_id, incarnation, epoch))


def ends(dispatch, decision):
    if (decision["incarnation"], decision["live_epoch"]) != (dispatch["incarnation"], dispatch["epoch"]):
        return True
    if dispatch["action"] == "CALL":
        return decision["status"] != "INFLIGHT"
    return decision["event"] == "COMPENSATION" and decision["verdict"] in ("COMMIT", "SETTLE", "ESCALATE")


class Gateway(Participant):
    action, topic, schema = "CALL", "results", "result"

    def __init__(self, bootstrap, prefix, journal, tool):
        super().__init__(bootstrap, prefix, journal)
        self.tool = tool
        self.read()
        starts = self.journal.execute("SELECT * FROM runs").fetchall()
        for key, execution_id, outcome, payload in starts:  # 4
            log_id, incarnation, epoch, call_id = key.split(" ", 3)
            if log_id == self.log_id:
                self.answer(call_id, int(incarnation), int(epoch), execution_id, outcome, payload)

    def serve(self, call_id, dispatch):
        if dispatch["runner"] != "gateway":
            return
        token = dispatch["incarnation"], dispatch["epoch"]
        key, execution_id = f"{self.log_id} {token[0]} {token[1]} {call_id}", uuid.uuid4().hex
        insert = "INSERT OR IGNORE INTO runs VALUES (?, ?, 'UNKNOWN', NULL)"
        if self.journal.execute(insert, (key, execution_id)).rowcount:  # 1
            outcome, payload = self.tool(call_id, dispatch["idempotency_key"])  # 2
            self.journal.execute("UPDATE runs SET outcome = ?, payload = ? WHERE key = ?", (outcome, payload, key))
            self.answer(call_id, *token, execution_id, outcome, payload)  # 3


class Compensator(Participant):
    action, topic, schema = "COMPENSATE", "compensations", "compensation"

    def __init__(self, bootstrap, prefix, journal, undo, settle_ms):
        super().__init__(bootstrap, prefix, journal)
        self.undo, self.settle_ms = undo, settle_ms
        self.lands_until_ms = {}

    def apply(self, decision):
        super().apply(decision)
        ends_ms = self.lands_until_ms.setdefault(decision["call_id"], {})
        dispatch, epoch, decided_ms = decision["dispatch"], decision["epoch"], decision["decided_at_ms"]
        if decision["event"] == "RESULT" and decision["outcome"] == "UNKNOWN":
            ends_ms[epoch] = max(ends_ms.get(epoch, 0), decided_ms + self.settle_ms)
        elif decision["event"] == "RESULT":
            ends_ms.pop(epoch, None)
        if dispatch is not None and dispatch["action"] == "CALL":
            ends_ms[dispatch["epoch"]] = decided_ms + dispatch["timeout_ms"] + self.settle_ms

    def serve(self, call_id, dispatch):
        token, key = (dispatch["incarnation"], dispatch["epoch"]), f"{self.log_id} {dispatch['idempotency_key']}"
        done = self.journal.execute("SELECT execution_id FROM runs WHERE key = ?", (key,)).fetchone()
        if done is not None:  # 1
            self.answer(call_id, *token, done[0], "OK")
            return
        is_last = time.time() * 1000 >= max(self.lands_until_ms[call_id].values(), default=0)
        execution_id = uuid.uuid4().hex
        if not self.undo(dispatch["call_idempotency_key"]):  # 2
            self.answer(call_id, *token, execution_id, "FAILED")
        elif is_last:  # 3 and 4
            self.journal.execute("INSERT INTO runs VALUES (?, ?, 'OK', NULL)", (key, execution_id))
            self.answer(call_id, *token, execution_id, "OK")
