"""Every Kafka client option of this project with its reason. No other module sets options.

There are three layers, and a later one wins: defaults for speed (`tuned`), the operator's properties from `[kafka]`
(security, addresses, tuning), and properties that correctness depends on (`fixed`). If the operator sets one of the
last, in any spelling, an error says so.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from confluent_kafka import KafkaError, KafkaException

from epochfence.errors import ClusterError, UsageError
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES
from epochfence.log.kafka.oauth_tokens import token_provider
from epochfence.log.topics import BESIDE_BODIES_BYTES, needed_message_bytes
from epochfence.logger import PrintableLines
from epochfence.settings import Settings

Client = TypeVar("Client")

# Without a logger librdkafka writes to standard error. With a NullHandler it is silent until the program sets up
# logging. Then its lines go where all others go.
LIBRDKAFKA_LOGGER = logging.getLogger("epochfence.librdkafka")
LIBRDKAFKA_LOGGER.addHandler(logging.NullHandler())
LIBRDKAFKA_LOGGER.addFilter(PrintableLines())

MEBIBYTE = 1 << 20
OUTPUT_MESSAGE_MAX_BYTES = 8 * MEBIBYTE
"""Largest record of `decisions` and `epoch-table`, as in topics/*.yaml: one may hold three bodies."""
IDLE_MS = 20_000
"""A connection that was idle for this time is not used again. Load balancers commonly drop one after 30 s or more."""
CONNECT_TIMEOUT_MS = 5_000
REQUEST_TIMEOUT_MS = 10_000
"""A frozen broker closes no connection. A client looks for the new leader only when its request has timed out."""
RACK = "client.rack"

_BY_SETTING = "set {} instead"
_CORRECTNESS = "exactly-once and the fence depend on it"
PROTECTED: Mapping[str, str] = {
    "bootstrap.servers": _BY_SETTING.format("bootstrap_servers"),
    "metadata.broker.list": _BY_SETTING.format("bootstrap_servers"),
    "group.id": _BY_SETTING.format("topic_prefix"),
    "group.instance.id": _BY_SETTING.format("slot"),
    "transactional.id": _BY_SETTING.format("topic_prefix and slot"),
    "transaction.timeout.ms": _BY_SETTING.format("transaction_timeout_ms"),
    "session.timeout.ms": _BY_SETTING.format("session_timeout_ms"),
    # This property holds others, which would not be checked.
    "default.topic.config": "set each property by its own name",
    # A simulated broker that shows aborted records and accepts the commit of a fenced producer.
    "test.mock.num.brokers": "it proves nothing about exactly-once",
} | dict.fromkeys(
    (
        "acks",
        "request.required.acks",
        "allow.auto.create.topics",
        "auto.commit.enable",
        "auto.offset.reset",
        "check.crcs",
        "enable.auto.commit",
        "enable.auto.offset.store",
        "enable.idempotence",
        "enable.partition.eof",
        "group.protocol",
        "group.remote.assignor",
        "heartbeat.interval.ms",
        "isolation.level",
        "log.connection.close",
        "log_level",
        "max.poll.interval.ms",
        "message.max.bytes",
        "partition.assignment.strategy",
        "partitioner",
    ),
    _CORRECTNESS,
)
"""Properties that `[kafka]` must not contain, each with the text for its error."""


def admin_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """A client that makes and describes topics. Raises UsageError for a protected property in `[kafka]`."""
    return _merge(settings, bootstrap, tuned={**_QUICK_TO_FAIL, **_NO_IDLE_CONNECTIONS}, fixed={})


def reader_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """A consumer without a group, for recovery, the command line and the audit. It commits nothing."""
    fixed = {
        **_READ_COMMITTED,
        # librdkafka needs a name even without a group. No offset is ever committed under it.
        "group.id": f"{settings.topic_prefix}reader",
    }
    return _own_consumer_config(settings, bootstrap, tuned=_NO_IDLE_CONNECTIONS, fixed=fixed)


def group_offsets_config(settings: Settings, bootstrap: str, *, stable: bool) -> dict[str, Any]:
    """A consumer that only asks for the offsets of the processors' group. `stable` waits for open transactions."""
    return {
        **reader_config(settings, bootstrap),
        "group.id": f"{settings.topic_prefix}processor",
        "isolation.level": "read_committed" if stable else "read_uncommitted",
    }


def sharing_reader_config(settings: Settings, bootstrap: str, group: str) -> dict[str, Any]:
    """A consumer that shares the partitions of a topic with others of its group, and keeps its positions elsewhere.

    Raises UsageError for a protected property in `[kafka]`.
    """
    fixed = {
        **_READ_COMMITTED,
        "group.id": f"{settings.topic_prefix}view.{group}",
        "group.protocol": "classic",
        # The positions are read again at each rebalance, so a sticky assignor has no advantage.
        "partition.assignment.strategy": "range",
        "session.timeout.ms": settings.session_timeout_ms,
        "heartbeat.interval.ms": min(3_000, settings.session_timeout_ms // 3),
        # Between two polls there may be a transaction with a slow database. A slower reader only loses its partitions.
        "max.poll.interval.ms": max(300_000, settings.session_timeout_ms),
    }
    return _own_consumer_config(settings, bootstrap, tuned={}, fixed=fixed)


def plain_consumer_config(settings: Settings, bootstrap: str, group_id: str) -> dict[str, Any]:
    """A user's own consumer, which commits its offsets to its group. Raises the errors of `reader_config`."""
    fixed = {
        "group.id": group_id,
        "isolation.level": "read_committed",
        # An automatic commit could pass decisions that still wait for their seal.
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "check.crcs": True,
        "allow.auto.create.topics": False,
    }
    return _merge(settings, bootstrap, tuned=_consumer_defaults(settings), fixed=fixed)


def processor_consumer_config(settings: Settings, bootstrap: str, slot: str) -> dict[str, Any]:
    """The consumer of one worker slot, a static member of the processors' group.

    Raises UsageError for a protected property in `[kafka]`.
    """
    fixed = {
        **_READ_COMMITTED,
        "group.id": f"{settings.topic_prefix}processor",
        # After a restart a static member gets its partitions back without a rebalance. A second process with this slot
        # is fenced.
        "group.instance.id": slot,
        # The newer protocol (KIP-848) noticed a dead member late. Of two members with one instance id it fences the new
        # one.
        "group.protocol": "classic",
        # One task needs partition p of all four inputs. `range` keeps them together (engine/kafka/ownership.py).
        "partition.assignment.strategy": "range",
        "session.timeout.ms": settings.session_timeout_ms,
        # A worker learns only by a heartbeat that another has left, and the moved partitions wait until then. While
        # librdkafka has nothing else to do, it sends one every 500 ms at most.
        "heartbeat.interval.ms": 250,
        # A start may load a large table between two polls, or wait for the open transaction of a stopped process.
        # Heartbeats continue without polls, and the transaction timeout ends a transaction that hangs.
        "max.poll.interval.ms": max(900_000, settings.session_timeout_ms, 2 * settings.transaction_timeout_ms),
    }
    return _own_consumer_config(settings, bootstrap, tuned=_SHORT_READ_AHEAD, fixed=fixed)


def processor_producer_config(
    settings: Settings, bootstrap: str, slot: str, topic_limit_bytes: int | None = None
) -> dict[str, Any]:
    """The transactional producer of one worker slot. Raises UsageError for a protected property in `[kafka]`.

    `topic_limit_bytes` is the smallest max.message.bytes of its topics, if that is known.
    """
    tuned = {
        # A failed record also fails the commit, so no report for each record is needed.
        "delivery.report.only.error": True,
        # A commit flushes at once, so lingering does not delay it. 5 ms fill the batches while a transaction grows.
        "linger.ms": 5,
        # A topic's limit is for a whole batch, and librdkafka does not split one that the broker refuses.
        "batch.size": min(1_000_000, (topic_limit_bytes or needed_message_bytes(settings.max_body_bytes)) * 7 // 8),
        "compression.type": "lz4",
        # When a transaction begins, the coordinator is often still writing the markers of the last one, and answers
        # "try again". With the default of 100 ms this wait was most of the latency (p90 of send_offsets 108 ms; with 5
        # ms it was 13 ms). The wait doubles with each retry.
        "retry.backoff.ms": 1,
        # A transaction waits in memory until it is delivered. If this queue is full, produce() fails and the task
        # polls.
        "queue.buffering.max.messages": 500_000,
        "queue.buffering.max.kbytes": 262_144,
    }
    fixed = {
        **_ACKNOWLEDGED_BY_ALL,
        # The id comes from the slot's name, so a restart ends the open transaction of the dead process at once. With a
        # random id all readers would wait for its timeout.
        "transactional.id": f"{settings.topic_prefix}{slot}",
        # After this time the cluster ends the transaction of a stopped processor. Until then all readers wait for it.
        "transaction.timeout.ms": settings.transaction_timeout_ms,
        "message.max.bytes": OUTPUT_MESSAGE_MAX_BYTES,
        # librdkafka reports a lost connection only in its log, at this level (transactions.py, ConnectionWatch).
        "log_level": 6,
        "log.connection.close": True,
    }
    return _merge(settings, bootstrap, tuned=tuned, fixed=fixed)


def sender_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """An idempotent producer for events and schemas. Raises UsageError for a protected property in `[kafka]`."""
    tuned = {
        **_QUICK_TO_FAIL,
        **_NO_IDLE_CONNECTIONS,
        "linger.ms": 5,
        # A batch of this size fits into every topic that `topics check` accepts.
        "batch.size": BESIDE_BODIES_BYTES,
        "compression.type": "lz4",
        # After this time the send has failed, and the caller gets an error.
        "delivery.timeout.ms": 30_000,
        "queue.buffering.max.messages": 100_000,
        "queue.buffering.max.kbytes": 65_536,
    }
    fixed = {
        **_ACKNOWLEDGED_BY_ALL,
        # This limit is for the record before compression. The topic's own limit is for the compressed batch.
        "message.max.bytes": INPUT_MESSAGE_MAX_BYTES,
    }
    return _merge(settings, bootstrap, tuned=tuned, fixed=fixed)


def decision_publisher_config(settings: Settings, bootstrap: str, batch_bytes: int) -> dict[str, Any]:
    """The producer of published decisions. Raises the errors of `sender_config`.

    A start continues after the last record of each partition, so no record may follow one that has failed. The caller
    flushes before it has queued more than `batch_bytes`.
    """
    return {
        **sender_config(settings, bootstrap),
        "enable.gapless.guarantee": True,
        # That guarantee does not cover a record that times out. So none does, and the caller limits its own wait.
        **dict.fromkeys(("delivery.timeout.ms", "message.timeout.ms"), 0),
        # A broker may accept any sequence number from a producer that it does not know. So each flush makes one batch
        # for each partition, which is stored whole or not at all. A flush does not linger.
        **dict.fromkeys(("linger.ms", "queue.buffering.max.ms"), 60_000),
        "batch.size": batch_bytes,
        "batch.num.messages": 100_000,
        "delivery.report.only.error": True,
    }


def import_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """The producer of an import, which also writes decisions. Raises the errors of `sender_config`."""
    return {
        **sender_config(settings, bootstrap),
        "message.max.bytes": OUTPUT_MESSAGE_MAX_BYTES,
        # Each record must get its old offset. So no record may follow one that has failed.
        "enable.gapless.guarantee": True,
    }


def import_gap_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """The producer with which an import repeats senders' transactions. Raises the errors of `sender_config`."""
    return {
        **sender_config(settings, bootstrap),
        "message.max.bytes": OUTPUT_MESSAGE_MAX_BYTES,
        "transactional.id": f"{settings.topic_prefix}import",
        # As for the processor: the coordinator is often still busy with the last transaction.
        "retry.backoff.ms": 2,
    }


def waiting_sender_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """An idempotent producer of a client that waits for the decision about each event.

    Raises UsageError for a protected property in `[kafka]`.
    """
    # Events that are sent at the same moment still share a batch, because the queue is emptied at once.
    return {**sender_config(settings, bootstrap), "linger.ms": settings.kafka.get("linger.ms", 0)}


def lookup_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """A reader for single records. Raises the errors of `reader_config`."""
    return {**reader_config(settings, bootstrap), "queued.min.messages": 1, "fetch.message.max.bytes": 65_536}


_sound: set[int] = set()
"""Hashes of the configurations that have opened a client in this process."""


def open_client(kind: Callable[[dict[str, Any]], Client], config: dict[str, Any]) -> Client:
    """Open a client of confluent_kafka.

    Raises UsageError if librdkafka refuses a property. If the machine lacks memory, threads or files, or if the same
    configuration has worked before, the settings are right, so it raises ClusterError and a later try can work.
    """
    # Without the logger and the callbacks, which are other objects each time.
    plain = [(name, str(value)) for name, value in config.items() if name != "logger" and not callable(value)]
    known = hash(tuple(sorted(plain)))
    try:
        client = kind(config)
    except KafkaException as error:
        reason = error.args[0]
        said = " ".join(reason.str().split())
        if "OAuth token not set" in said:
            raise ClusterError(
                "token_provider has given no token within 10 s: check the service that it asks"
            ) from None
        if known in _sound or reason.code() == KafkaError._CRIT_SYS_RESOURCE or "Failed to create thread" in said:
            raise ClusterError(f"a Kafka client could not be opened on this machine: {said}") from None
        raise UsageError(f"the settings under [kafka] do not fit: {said}") from None
    except (TypeError, ValueError) as error:  # a value of a wrong type, such as a list
        raise UsageError(f"the settings under [kafka] do not fit: {error}") from None
    _sound.add(known)
    return client


_QUICK_TO_FAIL = {
    # The defaults are 30 s to connect and 60 s for an answer, too long for a frozen broker or a user at a terminal.
    "socket.connection.setup.timeout.ms": CONNECT_TIMEOUT_MS,
    "socket.timeout.ms": REQUEST_TIMEOUT_MS,
}

_NO_IDLE_CONNECTIONS = {
    # A load balancer or a firewall may forget an idle connection and tell neither side. The next request would wait for
    # its timeout. Members of a group do not get this option, because a rebalance may take longer without any traffic.
    "connections.max.idle.ms": IDLE_MS,
}

_READ_COMMITTED = {
    # A decision in an open transaction may still be aborted, so no client may act on it.
    "isolation.level": "read_committed",
    # Positions come from the checkpoint. The group's offsets are committed only with the transaction.
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    # A missing offset means lost input. Stop with an error instead of a jump to the end.
    "auto.offset.reset": "error",
    # Only this event shows the end for certain, because control records also take offsets.
    "enable.partition.eof": True,
    # Without this check a damaged batch could decode into other records.
    "check.crcs": True,
    # A misspelt prefix must not create topics with default settings.
    "allow.auto.create.topics": False,
}

_BOUNDED_FETCH = {
    # Limits librdkafka's memory for records that it reads ahead: 64 MiB in all.
    "queued.max.messages.kbytes": 65_536,
    "queued.min.messages": 50_000,
    # Each partition gets a share, so that a long one does not block the other three inputs of the merge. A larger
    # record still arrives, because the broker sends at least one.
    "fetch.message.max.bytes": 1 * MEBIBYTE,
    "fetch.max.bytes": 16 * MEBIBYTE,
    # With the default, fetching pauses for 1 s each time this memory is full.
    "fetch.queue.backoff.ms": 5,
    # A fetch that waits at the broker delays a partition that was just assigned or rewound.
    "fetch.wait.max.ms": 50,
}

_SHORT_READ_AHEAD = {
    # The merges hold the waiting records, so librdkafka need not. Its limit in bytes counts only values, and a small
    # record takes ten times as much memory. So this limits the number of records for each partition.
    "queued.min.messages": 2_000,
    # This counts compressed bytes. A batch may be ten times larger when it is unpacked.
    "fetch.message.max.bytes": 256 << 10,
}

_ACKNOWLEDGED_BY_ALL = {
    # Wait until min.insync.replicas copies have the record. Retries neither repeat nor reorder it.
    "acks": "all",
    "enable.idempotence": True,
    # The protocol's partitioner, and the default of the Java client. librdkafka's default, CRC32, gives other
    # partitions.
    "partitioner": "murmur2_random",
    "allow.auto.create.topics": False,
}


def _consumer_defaults(settings: Settings) -> dict[str, Any]:
    """The timeouts and fetch sizes of all consumers. JoinGroup, SyncGroup and heartbeats have their own timeouts."""
    defaults = {**_QUICK_TO_FAIL, **_BOUNDED_FETCH}
    fetch_wait_ms = str(settings.kafka.get("fetch.wait.max.ms", ""))
    if fetch_wait_ms.isdecimal():
        # Other requests queue behind a fetch that waits at the broker. librdkafka asks for a second more, up to 300 s.
        defaults["socket.timeout.ms"] = max(REQUEST_TIMEOUT_MS, min(int(fetch_wait_ms) + 1_000, 300_000))
    return defaults


def _own_consumer_config(
    settings: Settings, bootstrap: str, *, tuned: dict[str, Any], fixed: dict[str, Any]
) -> dict[str, Any]:
    """A consumer of this project, which reads from leaders. Raises UsageError."""
    config = _merge(settings, bootstrap, tuned={**_consumer_defaults(settings), **tuned}, fixed=fixed)
    # With a rack it may be sent to a follower. If that one lags or freezes, it reports an end that is long past.
    config.pop(RACK, None)
    return config


def _merge(settings: Settings, bootstrap: str, *, tuned: dict[str, Any], fixed: dict[str, Any]) -> dict[str, Any]:
    """A client's options. The user's `[kafka]` overrides `tuned`, and `fixed` overrides both. Raises UsageError."""
    for name, value in settings.kafka.items():
        if name in PROTECTED and (name, value) != ("bootstrap.servers", bootstrap):
            raise UsageError(f"[kafka] must not set {name}: {PROTECTED[name]}")
    if settings.token_provider is not None:
        mechanism = settings.kafka.get("sasl.mechanism", settings.kafka.get("sasl.mechanisms", "OAUTHBEARER"))
        if mechanism != "OAUTHBEARER":
            raise UsageError(f"token_provider needs sasl.mechanism OAUTHBEARER, but [kafka] names {mechanism}")
        tokens = {"sasl.mechanism": mechanism, "oauth_cb": token_provider(settings.token_provider)}
        tuned = {**tuned, "security.protocol": "SASL_SSL", **tokens}
    # A consumer would log a warning about a property of producers.
    theirs = {
        name: value
        for name, value in settings.kafka.items()
        if not ("group.id" in fixed and name.startswith("compression."))
    }
    return {
        **tuned,
        **theirs,
        **fixed,
        "bootstrap.servers": bootstrap,
        "logger": LIBRDKAFKA_LOGGER,
    }
