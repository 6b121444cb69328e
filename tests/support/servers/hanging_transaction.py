"""Requests about transactions, sent by hand, that no client would send at that moment.

A transaction that hangs: a partition takes it for open, and no coordinator knows of it, so that no timeout ends it.

Old brokers left some behind. A broker of today asks the coordinator before it takes a transactional batch in, unless it
is told not to; so it is told, the batch is sent by hand, and it is told to ask again.
"""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from kafka.admin import KafkaAdminClient
from kafka.record.default_records import DefaultRecordBatchBuilder

PRODUCER_ID = 987_654_321
_ASKING = "transaction.partition.verification.enable"
_PRODUCE, _END_TXN = 0, 26
_ALL = -1
_TIMEOUT_S = 10
_STILL_ASKS = (48, 49)
"""INVALID_TXN_STATE and INVALID_PRODUCER_ID_MAPPING: a broker obeys a moment after it has said that it will."""


def leave_hanging(bootstrap: str, topic: str, partition: int, key: bytes, value: bytes) -> None:
    """Write a record into a transaction that nobody will ever end. The broker is a single one."""
    batch = DefaultRecordBatchBuilder(2, 0, 1, PRODUCER_ID, 0, 0, 1_000)
    batch.append(0, None, key, value, [])
    whole = bytes(batch.build())
    with _unasked(bootstrap):
        deadline = time.monotonic() + _TIMEOUT_S
        while (code := _produce(bootstrap, topic, partition, whole)) in _STILL_ASKS and time.monotonic() < deadline:
            time.sleep(0.05)
    assert code == 0, f"the broker answers {code}"


@contextmanager
def _unasked(bootstrap: str) -> Iterator[None]:
    admin = AdminClient({"bootstrap.servers": bootstrap})

    def alter(operation: AlterConfigOpType) -> None:
        entry = ConfigEntry(_ASKING, "false", incremental_operation=operation)
        (broker,) = admin.list_topics(timeout=_TIMEOUT_S).brokers
        it = ConfigResource(ResourceType.BROKER, str(broker), incremental_configs=[entry])
        admin.incremental_alter_configs([it])[it].result(timeout=_TIMEOUT_S)

    alter(AlterConfigOpType.SET)
    try:
        yield
    finally:
        alter(AlterConfigOpType.DELETE)


def _produce(bootstrap: str, topic: str, partition: int, batch: bytes) -> int:
    """The broker's error code for a Produce request with this batch."""
    transactional_id, name = (_text(text) for text in ("nobody", topic))
    body = transactional_id + struct.pack(">hii", _ALL, 1_000 * _TIMEOUT_S, 1) + name
    body += struct.pack(">iii", 1, partition, len(batch)) + batch
    # One topic: its name, one partition: its number, and the code.
    return int(struct.unpack_from(">h", _answer(bootstrap, _PRODUCE, 7, body), 4 + len(name) + 4 + 4)[0])


def commit_too_early(bootstrap: str, transactional_id: str) -> None:
    """What a late EndTxn does: it commits the transaction that is open now. The broker is a single one.

    The broker answers before it writes the markers, and commits all records that arrive until then. So this waits for
    the markers.
    """
    with closing(KafkaAdminClient(bootstrap_servers=bootstrap)) as admin:
        producer = admin.describe_transactions([transactional_id])[transactional_id]
        body = _text(transactional_id) + struct.pack(">qh?", producer.producer_id, producer.producer_epoch, True)
        # The time that it throttles us, and the code.
        (code,) = struct.unpack_from(">h", _answer(bootstrap, _END_TXN, 1, body), 4)
        assert code == 0, f"the broker answers {code}"
        deadline = time.monotonic() + _TIMEOUT_S
        while (state := admin.describe_transactions([transactional_id])[transactional_id].state) != "CompleteCommit":
            assert time.monotonic() < deadline, f"the transaction stays in the state {state}"
            time.sleep(0.02)


def _answer(bootstrap: str, api_key: int, version: int, body: bytes) -> bytes:
    request = struct.pack(">hhi", api_key, version, 1) + _text("test") + body
    host, _, port = bootstrap.partition(":")
    with socket.create_connection((host, int(port)), timeout=_TIMEOUT_S) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        answer = connection.makefile("rb")
        (size,) = struct.unpack(">i", answer.read(4))
        return answer.read(size)[4:]  # without the correlation id


def _text(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()
