"""`doctor` checks for open Kafka transactions, which block read_committed consumers such as the processor.

The checks compare two samples, `before` and `after`. A transaction is *hanging* if it is open on a partition although
no coordinator is going to end it.
"""

from collections.abc import Iterator
from datetime import UTC, datetime

from confluent_kafka import TopicPartition

from epochfence.log.kafka.open_transactions import CannotAskError, OpenTransaction, TransactionInspector
from epochfence.log.kafka.open_transactions import Quota as Quota  # re-exports for 0.5.0 and earlier
from epochfence.log.kafka.open_transactions import translate_security_config as translate_security_config
from epochfence.operations.consumer_group_lag import InputPlace, Offsets, timeouts_behind
from epochfence.operations.doctor_findings import Diagnosis, DiagnosisKind, Severity
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms

_LONG_OPEN_S = 10.0
_PAST_TIMEOUT_S = 20.0
"""Coordinators only check for expired transactions every 10 s."""
_LONGEST_S = 900.0
"""Kafka's default for transaction.max.timeout.ms."""
_ABORTED = frozenset({"PrepareAbort", "CompleteAbort"})


def open_transactions(
    settings: Settings, bootstrap: str, places: list[TopicPartition]
) -> tuple[list[OpenTransaction], str | None]:
    """Return (open transactions, None), or ([], error message) if they cannot be listed."""
    try:
        with TransactionInspector(settings, bootstrap) as witness:
            return witness.list_open_transactions(places), None
    except CannotAskError as error:
        return [], str(error)


def examine_transactions(
    before: list[OpenTransaction], after: list[OpenTransaction], offsets: dict[InputPlace, Offsets]
) -> Iterator[Diagnosis]:
    """Report transactions that hang, stay open for long, or block the `timeouts` topic."""
    seen = {_identity(transaction): transaction for transaction in before}
    now_ms = wall_clock_ms()
    for transaction in after:
        age_s = (now_ms - transaction.since_ms) / 1000
        earlier = seen.get(_identity(transaction))
        about = f"{transaction.topic}[{transaction.partition}]"
        description = _description(transaction, age_s, offsets.get((transaction.topic, transaction.partition)))
        timeouts = timeouts_behind((transaction.topic, transaction.partition), offsets)
        if timeouts is not None:
            description += f", as does {timeouts[0]}[{timeouts[1]}]"
        is_long = age_s > _LONG_OPEN_S or (timeouts is not None and earlier is not None)
        if transaction.hanging and earlier is not None and earlier.hanging:
            yield Diagnosis(
                Severity.CRITICAL,
                DiagnosisKind.HANGING_TRANSACTION,
                about,
                f"{description}; {_way_out(transaction, age_s)}",
            )
        elif transaction.timeout_ms is None and not transaction.hanging and is_long:
            sentence = f"{description}; to see its owner, use a user with DESCRIBE on all transactional ids"
            yield Diagnosis(Severity.WARNING, DiagnosisKind.OPEN_TRANSACTION, about, sentence)
        elif not transaction.hanging and is_long:
            timeout_s = (transaction.timeout_ms or 0) / 1000
            if age_s > timeout_s + _PAST_TIMEOUT_S:
                severity = Severity.CRITICAL
                advice = "should have ended it: check the broker that coordinates it"
            else:
                severity = Severity.WARNING
                advice = "will end it: check whether its process is alive"
            sentence = f"{description}; its timeout of {timeout_s:.0f} s {advice}"
            yield Diagnosis(severity, DiagnosisKind.OPEN_TRANSACTION, about, sentence)


def _identity(opened: OpenTransaction) -> tuple[str, int, int, int]:
    return opened.topic, opened.partition, opened.producer_id, opened.start_offset


def _way_out(opened: OpenTransaction, age_s: float) -> str:
    """Return advice for a hanging transaction. Aborting is not always safe: it may discard committed records."""
    if opened.transactional_id is None and age_s <= _LONGEST_S:
        return (
            "no coordinator knows it now. Do not abort it yet, because it may still commit. Run `epochfence doctor` "
            f"again when it is {_LONGEST_S / 60:.0f} minutes old"
        )
    where = f"--topic {opened.topic} --partition {opened.partition} --start-offset {opened.start_offset}"
    abort = f"`kafka-transactions.sh abort {where}`"
    if opened.state in _ABORTED:
        return f"its coordinator has aborted it, but the partition does not know that. End it with {abort}"
    if opened.transactional_id is None:
        return (
            "no coordinator will end it, and none remembers its result. If its producer was told of a commit, save "
            f"its records first with a read_uncommitted consumer. {abort} discards them and frees the partition"
        )
    return (
        f"its coordinator has ended it ({opened.state or 'with an unknown result'}), but the partition does not "
        "know how. Do not abort it, because committed records could be lost. On the local broker, "
        "`epochfence broker stop` and `epochfence broker start` end it correctly. On other clusters, the topic "
        "__transaction_state has its result"
    )


def _description(opened: OpenTransaction, age_s: float, offsets: Offsets | None) -> str:
    since = datetime.fromtimestamp(opened.since_ms / 1000, UTC).isoformat(timespec="seconds")
    if opened.transactional_id is None:
        name = "an unknown transactional id"
    else:
        name = f"transactional id {opened.transactional_id}"
    ends = ""
    if offsets is not None:
        ends = f", last stable offset {offsets.stable}, high watermark {offsets.high_watermark}"
    return (
        f"producer {opened.producer_id} ({name}) has had a transaction open since {since} ({age_s:.0f} s) "
        f"from offset {opened.start_offset}{ends}, and the records behind it wait"
    )


def examine_held_back(
    before: dict[InputPlace, Offsets], after: dict[InputPlace, Offsets], apart_s: float, why_not: str
) -> Iterator[Diagnosis]:
    """Infer open transactions from a stuck last stable offset. The fallback for when they cannot be listed."""
    sentence = f"open transactions could not be listed ({why_not}): only records that wait behind them are shown"
    yield Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "transactions", sentence)
    for (topic, number), offsets in sorted(after.items()):
        if offsets.held_back and before[topic, number].stable == offsets.stable:
            sentence = (
                f"{offsets.held_back} offsets have waited for {apart_s:.0f} s or longer behind an open "
                f"transaction, last stable offset {offsets.stable}, high watermark {offsets.high_watermark}; "
                "`kafka-transactions.sh find-hanging` names the producer"
            )
            yield Diagnosis(Severity.WARNING, DiagnosisKind.OPEN_TRANSACTION, f"{topic}[{number}]", sentence)
