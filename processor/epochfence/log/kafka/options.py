"""The librdkafka configuration of every client in this project, with the reason for each option.

Each config has three layers, and later ones win:

1. `tuned`: performance defaults.
2. The user's `[kafka]` settings: security, addresses and tuning.
3. `fixed`: options that correctness depends on. Every builder raises UsageError if `[kafka]` sets a PROTECTED one.

A *slot* is the stable name of a processor worker, used for static group membership and its transactional id.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from confluent_kafka import KafkaError, KafkaException

from epochfence.errors import ClusterError, UsageError
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES, RECORD_OVERHEAD_BYTES
from epochfence.log.kafka.exit_guard import guard_client, guard_token_callback
from epochfence.log.kafka.oauth_tokens import get_token_cache
from epochfence.log.topics import required_message_bytes
from epochfence.logger import EscapingFilter
from epochfence.settings import Settings

Client = TypeVar("Client")

# Without a logger, librdkafka writes to stderr. The NullHandler silences it until the application configures logging.
LIBRDKAFKA_LOGGER = logging.getLogger("epochfence.librdkafka")
LIBRDKAFKA_LOGGER.addHandler(logging.NullHandler())
LIBRDKAFKA_LOGGER.addFilter(EscapingFilter())

MEBIBYTE = 1 << 20
OUTPUT_MESSAGE_MAX_BYTES = 8 * MEBIBYTE
"""Largest record of `decisions` and `epoch-table`, as in topics/*.yaml: one may hold three bodies."""
_IMPORT_MESSAGE_MAX_BYTES = 129 * MEBIBYTE
"""Above any record that an export can hold. Compression may have brought it into the old log."""
MAX_IDLE_MS = 20_000
"""A connection that was idle for this time is not used again. Load balancers commonly drop one after 30 s or more."""
CONNECT_TIMEOUT_MS = 5_000
REQUEST_TIMEOUT_MS = 10_000
"""A frozen broker keeps its connections open, so clients look for the new leader only after this timeout."""
STANDBY_HEARTBEAT_MS = 90
RACK = "client.rack"

_PROPERTIES_URL = "https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md"
_USE_SETTING_HINT = "remove it, and set {} above [kafka]"
_CORRECTNESS_HINT = "remove it. epochfence sets it, because exactly-once and the fence depend on it"
PROTECTED: Mapping[str, str] = {
    "bootstrap.servers": _USE_SETTING_HINT.format("bootstrap_servers"),
    "metadata.broker.list": _USE_SETTING_HINT.format("bootstrap_servers"),
    "group.id": _USE_SETTING_HINT.format("topic_prefix"),
    "group.instance.id": _USE_SETTING_HINT.format("slot"),
    "transactional.id": _USE_SETTING_HINT.format("topic_prefix and slot"),
    "transaction.timeout.ms": _USE_SETTING_HINT.format("transaction_timeout_ms"),
    "session.timeout.ms": _USE_SETTING_HINT.format("session_timeout_ms"),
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
    _CORRECTNESS_HINT,
)
"""Properties that `[kafka]` must not contain, each with the text for its error."""


def admin_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    return _merge_config(settings, bootstrap, tuned={**_SHORT_TIMEOUTS, **_NO_IDLE_CONNECTIONS}, fixed={})


def reader_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure a standalone consumer that never commits, for recovery, the CLI and the audit."""
    fixed = {
        **_READ_COMMITTED,
        # librdkafka needs a name even without a group. No offset is ever committed under it.
        "group.id": f"{settings.topic_prefix}reader",
    }
    return _internal_consumer_config(settings, bootstrap, tuned=_NO_IDLE_CONNECTIONS, fixed=fixed)


def backup_reader_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure a consumer that reads one partition after another. Each waits for the previous one's last fetch."""
    return {**reader_config(settings, bootstrap), "fetch.wait.max.ms": 3}


def group_offsets_config(settings: Settings, bootstrap: str, *, stable: bool) -> dict[str, Any]:
    """Configure a consumer that only fetches the processor group's offsets. `stable` waits for open transactions."""
    return {
        **reader_config(settings, bootstrap),
        "group.id": f"{settings.topic_prefix}processor",
        "isolation.level": "read_committed" if stable else "read_uncommitted",
    }


def group_reader_config(settings: Settings, bootstrap: str, group: str) -> dict[str, Any]:
    """Configure a consumer that shares partitions within a group, but stores its positions outside Kafka."""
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
    return _internal_consumer_config(settings, bootstrap, tuned={}, fixed=fixed)


def user_consumer_config(settings: Settings, bootstrap: str, group_id: str) -> dict[str, Any]:
    """Configure an application's own consumer, which commits offsets to its group."""
    fixed = {
        "group.id": group_id,
        "isolation.level": "read_committed",
        # Auto-commit could skip decisions that are still buffered, waiting for their checkpoint.
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "check.crcs": True,
        "allow.auto.create.topics": False,
    }
    return _merge_config(settings, bootstrap, tuned=_consumer_defaults(settings), fixed=fixed)


def processor_consumer_config(settings: Settings, bootstrap: str, slot: str) -> dict[str, Any]:
    fixed = {
        **_READ_COMMITTED,
        "group.id": f"{settings.topic_prefix}processor",
        # After a restart a static member gets its partitions back without a rebalance. A second process with this slot
        # is fenced.
        "group.instance.id": slot,
        # The KIP-848 protocol is slow to detect dead members, and fences the newer of two with the same instance id.
        "group.protocol": "classic",
        # A worker needs the same partition of all four input topics, which `range` keeps together
        # (engine/kafka/ownership.py).
        "partition.assignment.strategy": "range",
        "session.timeout.ms": settings.session_timeout_ms,
        # Workers learn of a rebalance only through heartbeats, so this bounds failover time. An idle librdkafka sends
        # at most one every 500 ms, unless the worker wakes it, as one with standbys does.
        "heartbeat.interval.ms": STANDBY_HEARTBEAT_MS if settings.standby else 250,
        # Between two polls, recovery may load a large table or wait for a dead process's open transaction. A long
        # interval is safe: heartbeats continue without polls, and a hung transaction times out.
        "max.poll.interval.ms": max(900_000, settings.session_timeout_ms, 2 * settings.transaction_timeout_ms),
    }
    return _internal_consumer_config(settings, bootstrap, tuned=_SHORT_READ_AHEAD, fixed=fixed)


def processor_producer_config(
    settings: Settings, bootstrap: str, slot: str, topic_limit_bytes: int | None = None
) -> dict[str, Any]:
    """Configure a worker's producer. `topic_limit_bytes` is its topics' smallest max.message.bytes, if known."""
    tuned = {
        # A failed record also fails the commit, so no report for each record is needed.
        "delivery.report.only.error": True,
        # A commit flushes at once, so lingering does not delay it. With 5 ms, the many small requests of a long
        # transaction took a tenth of the worker's CPU time.
        "linger.ms": 50,
        # A topic's limit is for a whole batch, and librdkafka does not split one that the broker refuses.
        "batch.size": min(1_000_000, (topic_limit_bytes or required_message_bytes(settings.max_body_bytes)) * 7 // 8),
        "compression.type": "lz4",
        # A new transaction often has to retry while the coordinator writes the previous one's markers. The default
        # backoff of 100 ms would dominate latency (p90 of send_offsets: 108 ms, against 13 ms with a 5 ms backoff). The
        # backoff doubles on each retry.
        "retry.backoff.ms": 1,
        # Room for a transaction's undelivered records. When it is full, produce() fails and the worker polls.
        "queue.buffering.max.messages": 500_000,
        "queue.buffering.max.kbytes": 262_144,
    }
    fixed = {
        **_DURABLE_PRODUCER,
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
    return _merge_config(settings, bootstrap, tuned=tuned, fixed=fixed)


def sender_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure an idempotent producer for events and schemas."""
    tuned = {
        **_SHORT_TIMEOUTS,
        **_NO_IDLE_CONNECTIONS,
        "linger.ms": 5,
        # A batch of this size fits into every topic that `topics check` accepts.
        "batch.size": RECORD_OVERHEAD_BYTES,
        "compression.type": "lz4",
        # After this time the send has failed, and the caller gets an error.
        "delivery.timeout.ms": 30_000,
        "queue.buffering.max.messages": 100_000,
        "queue.buffering.max.kbytes": 65_536,
    }
    fixed = {
        **_DURABLE_PRODUCER,
        # This limit is for the record before compression. The topic's own limit is for the compressed batch.
        "message.max.bytes": INPUT_MESSAGE_MAX_BYTES,
    }
    return _merge_config(settings, bootstrap, tuned=tuned, fixed=fixed)


def publisher_election_config(settings: Settings, bootstrap: str, group: str) -> dict[str, Any]:
    """Configure the group member whose assignment makes a publisher the active one. Its records are ignored."""
    return {
        **group_reader_config(settings, bootstrap, group),
        "group.id": group,
        # A replica that joins must not interrupt the active one.
        "partition.assignment.strategy": "cooperative-sticky",
        # A standby learns through a heartbeat that it is needed.
        "heartbeat.interval.ms": min(1_000, settings.session_timeout_ms // 3),
        "auto.offset.reset": "latest",
        "enable.partition.eof": False,
        "fetch.wait.max.ms": settings.kafka.get("fetch.wait.max.ms", 500),
    }


def publisher_config(settings: Settings, bootstrap: str, batch_bytes: int, transactional_id: str) -> dict[str, Any]:
    """Configure a producer of `epochfence publish`. An empty `transactional_id` means no transactions.

    Decisions resume from each partition's last record, so nothing may be written after a failed record. The caller must
    flush before queuing more than `batch_bytes`.
    """
    config = sender_config(settings, bootstrap)
    if not settings.kafka.keys() & {"compression.type", "compression.codec"}:
        # Every client can read gzip, while KafkaJS and kafka-python need another package for lz4. Level 1 is fastest.
        config |= {"compression.type": "gzip", "compression.level": settings.kafka.get("compression.level", 1)}
    socket_timeout_ms = str(config["socket.timeout.ms"])
    if transactional_id and socket_timeout_ms.isdecimal():
        # librdkafka refuses a request timeout that outlasts the transaction.
        config["socket.timeout.ms"] = min(int(socket_timeout_ms), settings.transaction_timeout_ms)
    transactions = {
        "transactional.id": transactional_id,
        "transaction.timeout.ms": settings.transaction_timeout_ms,
        # As for the processor: the coordinator is often still busy with the last transaction.
        "retry.backoff.ms": 2,
    }
    return {
        **config,
        **(transactions if transactional_id else {"enable.gapless.guarantee": True}),
        # The gapless guarantee does not cover timeouts, so disable them. The caller enforces its own deadline.
        **dict.fromkeys(("delivery.timeout.ms", "message.timeout.ms"), 0),
        # A broker may accept any sequence number from an unknown producer. So linger until the explicit flush, which
        # then sends one atomic batch per partition.
        **dict.fromkeys(("linger.ms", "queue.buffering.max.ms"), 60_000),
        "batch.size": batch_bytes,
        "batch.num.messages": 100_000,
        "delivery.report.only.error": True,
    }


def import_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure the producer of `epochfence import`, which writes both events and decisions."""
    return {
        **sender_config(settings, bootstrap),
        "message.max.bytes": _IMPORT_MESSAGE_MAX_BYTES,
        "queue.buffering.max.kbytes": _IMPORT_MESSAGE_MAX_BYTES >> 10,
        # Each record must get its old offset. So no record may follow one that has failed.
        "enable.gapless.guarantee": True,
    }


def import_gap_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure the producer with which an import reproduces the offset gaps of senders' transactions."""
    return {
        **sender_config(settings, bootstrap),
        "message.max.bytes": _IMPORT_MESSAGE_MAX_BYTES,
        "queue.buffering.max.kbytes": _IMPORT_MESSAGE_MAX_BYTES >> 10,
        "transactional.id": f"{settings.topic_prefix}import",
        # As for the processor: the coordinator is often still busy with the last transaction.
        "retry.backoff.ms": 2,
    }


def low_latency_sender_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure a sender that does not linger, for clients that wait for each event's decision."""
    # Events that are sent at the same moment still share a batch, because the queue is emptied at once.
    return {**sender_config(settings, bootstrap), "linger.ms": settings.kafka.get("linger.ms", 0)}


def lookup_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure a reader with minimal prefetch, for single records."""
    return {**reader_config(settings, bootstrap), "queued.min.messages": 1, "fetch.message.max.bytes": 65_536}


def search_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure a reader for many lookups in a row. Each fetch fills its queue, so the next one waits for a backoff."""
    return {**lookup_config(settings, bootstrap), "fetch.queue.backoff.ms": 1}


def tail_reader_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure a reader that is reused for short reads. Each waits until the last fetch of the previous one ends."""
    return {**lookup_config(settings, bootstrap), "queued.min.messages": 500, "fetch.wait.max.ms": 3}


def standby_config(settings: Settings, bootstrap: str) -> dict[str, Any]:
    """Configure the reader that follows other workers' tables."""
    return {**reader_config(settings, bootstrap), "queued.min.messages": 20_000}


_working_config_hashes: set[int] = set()


def open_client(client_class: Callable[[dict[str, Any]], Client], config: dict[str, Any]) -> Client:
    """Create a confluent_kafka client.

    Raises UsageError if librdkafka rejects the config. Raises the retriable ClusterError instead if the machine is out
    of memory, threads or files, or if the same config has worked before in this process.
    """
    # Leave out the logger and callbacks, whose identity differs between calls.
    comparable = [(name, str(value)) for name, value in config.items() if name != "logger" and not callable(value)]
    config_hash = hash(tuple(sorted(comparable)))
    try:
        client = guard_client(lambda: client_class(config))
    except KafkaException as error:
        reason = error.args[0]
        message = " ".join(reason.str().split())
        if "OAuth token not set" in message:
            raise ClusterError("token_provider returned no token within 10 s: check your identity provider") from None
        is_out_of_resources = reason.code() == KafkaError._CRIT_SYS_RESOURCE or "Failed to create thread" in message
        if is_out_of_resources or config_hash in _working_config_hashes:
            raise ClusterError(f"a Kafka client could not be opened on this machine: {message}") from None
        raise UsageError(f"invalid setting under [kafka]: {message.rstrip('.')}. See {_PROPERTIES_URL}") from None
    except (TypeError, ValueError) as error:  # a value of a wrong type, such as a list
        raise UsageError(f"invalid setting under [kafka]: {error}") from None
    _working_config_hashes.add(config_hash)
    return client


_SHORT_TIMEOUTS = {
    # The defaults (30 s to connect, 60 s per request) are too long with a frozen broker or an interactive user.
    "socket.connection.setup.timeout.ms": CONNECT_TIMEOUT_MS,
    "socket.timeout.ms": REQUEST_TIMEOUT_MS,
}

_NO_IDLE_CONNECTIONS = {
    # Load balancers and firewalls may silently drop idle connections, making the next request time out. Not used for
    # group members, whose connections can be idle for longer during a rebalance.
    "connections.max.idle.ms": MAX_IDLE_MS,
}

_READ_COMMITTED = {
    # A decision in an open transaction may still be aborted, so no client may act on it.
    "isolation.level": "read_committed",
    # Positions come from the checkpoint. The group's offsets are committed only with the transaction.
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    # A missing offset means lost input. Stop with an error instead of a jump to the end.
    "auto.offset.reset": "error",
    # The EOF event is the only reliable sign of the end, because transaction markers also use offsets.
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
    # Cap each partition's share, so that one backlog cannot starve the other three input topics. A larger record still
    # arrives, because the broker always sends at least one.
    "fetch.message.max.bytes": 1 * MEBIBYTE,
    "fetch.max.bytes": 16 * MEBIBYTE,
    # With the default, fetching pauses for 1 s each time this memory is full.
    "fetch.queue.backoff.ms": 5,
    # A fetch that waits at the broker delays a partition that was just assigned or rewound.
    "fetch.wait.max.ms": 50,
}

_SHORT_READ_AHEAD = {
    # The processor buffers input itself, so librdkafka needs little prefetch. Limit it by record count: the byte limit
    # counts only values, and a small record uses ten times its size in memory.
    "queued.min.messages": 2_000,
    # This counts compressed bytes. A batch may be ten times larger when it is unpacked.
    "fetch.message.max.bytes": 256 << 10,
}

_DURABLE_PRODUCER = {
    # Wait until min.insync.replicas copies have the record. Retries neither repeat nor reorder it.
    "acks": "all",
    "enable.idempotence": True,
    # The protocol's partitioner, and the default of the Java client. librdkafka's default, CRC32, gives other
    # partitions.
    "partitioner": "murmur2_random",
    "allow.auto.create.topics": False,
}


def _consumer_defaults(settings: Settings) -> dict[str, Any]:
    """Return the default timeouts and fetch sizes. JoinGroup, SyncGroup and heartbeats have their own timeouts."""
    defaults = {**_SHORT_TIMEOUTS, **_BOUNDED_FETCH}
    fetch_wait_ms = str(settings.kafka.get("fetch.wait.max.ms", ""))
    if fetch_wait_ms.isdecimal():
        # Other requests queue behind a long-polling fetch. librdkafka wants a timeout 1 s longer, and at most 300 s.
        defaults["socket.timeout.ms"] = max(REQUEST_TIMEOUT_MS, min(int(fetch_wait_ms) + 1_000, 300_000))
    return defaults


def _internal_consumer_config(
    settings: Settings, bootstrap: str, *, tuned: dict[str, Any], fixed: dict[str, Any]
) -> dict[str, Any]:
    """Build a consumer config that always reads from partition leaders."""
    config = _merge_config(settings, bootstrap, tuned={**_consumer_defaults(settings), **tuned}, fixed=fixed)
    # client.rack enables follower fetching, and a lagging or frozen follower would report a stale end offset.
    config.pop(RACK, None)
    return config


def _merge_config(
    settings: Settings, bootstrap: str, *, tuned: dict[str, Any], fixed: dict[str, Any]
) -> dict[str, Any]:
    for name, value in settings.kafka.items():
        if name in PROTECTED and (name, value) != ("bootstrap.servers", bootstrap):
            raise UsageError(f"[kafka] must not set {name}: {PROTECTED[name]}")
    if settings.token_provider is not None:
        mechanism = settings.kafka.get("sasl.mechanism", settings.kafka.get("sasl.mechanisms", "OAUTHBEARER"))
        if mechanism != "OAUTHBEARER":
            raise UsageError(
                f"token_provider needs sasl.mechanism OAUTHBEARER, but [kafka] names {mechanism}: remove one"
            )
        oauth_config = {"sasl.mechanism": mechanism, "oauth_cb": get_token_cache(settings.token_provider)}
        tuned = {**tuned, "security.protocol": "SASL_SSL", **oauth_config}
    user_config = settings.kafka
    if "group.id" in fixed:
        # A consumer would log a warning about the producer-only compression options.
        user_config = {name: value for name, value in user_config.items() if not name.startswith("compression.")}
    config = {**tuned, **user_config, **fixed, "bootstrap.servers": bootstrap, "logger": LIBRDKAFKA_LOGGER}
    return guard_token_callback(config)
