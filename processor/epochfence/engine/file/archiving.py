"""The processor's part of an archive: which calls it may forget, and which records it may delete.

A record is deleted only if no call or ledger in the table needs it. The others are *kept*: they stay as loose rows
before the beginning of their partition, where a client finds them by their offset.
"""

from collections.abc import Callable

from epochfence.engine.closed_calls_on_disk import is_late
from epochfence.errors import LogError
from epochfence.log import open_work
from epochfence.log.archive_marks import needs_only_newest_entry
from epochfence.log.file.archived import FOLDER_NOTE, OrderResult, checkpoint_note
from epochfence.log.file.database import LogFile, Row
from epochfence.log.file.records import PACKED_TOPICS
from epochfence.protocol.ledgers import PREFIX, key_in_table, ledger_answer, ledger_of
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, encode_checkpoint, is_ledger_row
from epochfence.wire.routing import partition_of

_FORGET_AT_ONCE = 5_000
_SWEEP_AT_ONCE = 2_000
_LEDGER = PREFIX.encode()


def needs_of_open_work(log: LogFile, decoder: OutputDecoder, wanted_ms: int) -> list[open_work.Need]:
    """The open calls that need records from before `wanted_ms`, the oldest need first."""
    count = log.facts.partition_count
    open_calls = []
    retention_ms = 0
    for number in range(count):
        for key, value, _ in log.in_table(number, "closed_at_ms IS NULL"):
            if key == CHECKPOINT_KEY:
                retention_ms = max(retention_ms, decoder.checkpoint(value).retention_ms)
            else:
                open_calls.append(decoder.record(value))
    table = {}
    for call in open_calls:
        for wanted in open_work.keys_to_look_up(call):
            number = partition_of(wanted.removeprefix(key_in_table("")).encode(), count)
            for _, value, _ in log.in_table(number, '"key" = ?', wanted.encode()):
                table[wanted] = decoder.record(value)
    return [need for need in open_work.needs(open_calls, table, retention_ms) if need.since_ms < wanted_ms]


def safe_to_forget_before_ms(log: LogFile, decoder: OutputDecoder, wanted_ms: int) -> int:
    """The latest stream time up to `wanted_ms` before which every closed call may be forgotten.

    The fold forgets by time alone. So a call that needs an operator holds back all later ones. So does a call or a
    ledger that is younger than its closing time says, because stream time stands still after a step of the clock. So
    does open work that needs closed calls or ledgers.
    """
    times, doubtful = [wanted_ms], "closed_at_ms < ?1 AND (is_late OR time_ms >= ?1)"
    times += [need.since_ms for need in needs_of_open_work(log, decoder, wanted_ms)]
    for number in range(log.facts.partition_count):
        for key, value, closed_at_ms in log.in_table(number, doubtful, wanted_ms):
            record = decoder.record(value)  # a question about a call also writes its row
            if is_late(record) or is_ledger_row(key) or record.live_since_ms >= wanted_ms:
                times.append(closed_at_ms or 0)
    return min(times)


def next_step_ms(log: LogFile, before_ms: int) -> int:
    """A time up to `before_ms` before which few enough calls have closed for one transaction."""
    times = (log.closed_at_ms(number, _FORGET_AT_ONCE) for number in range(log.facts.partition_count))
    return min([before_ms, *(time_ms + 1 for time_ms in times if time_ms is not None)])


def drop(log: LogFile, decoder: OutputDecoder, number: int, to: int, chain: str, folder: str) -> OrderResult:
    """Let a partition begin at the offset `to` of `decisions`. The archive in `folder` has all records before it, and
    has the value `chain` there. Raises LogError if the log has another one."""
    with log.transaction():
        if to > log.begin("decisions", number):
            last = next(log.rows("decisions", number, to - 1, to), None)
            checkpoint = None if last is None else decoder.glance(last[3]).checkpoint
            if checkpoint is None or checkpoint.chain.decisions.hex() != chain or to >= log.end("decisions", number):
                raise LogError(f"{folder} does not have the decisions of partition {number}. Nothing was deleted")
            ends = [*(position.next_offset for position in checkpoint.inputs), to]
            log.drop(number, dict(zip(PACKED_TOPICS, ends, strict=True)), _needed(log, decoder, number))
            log.note(checkpoint_note(number), encode_checkpoint(checkpoint).hex())
        log.note(FOLDER_NOTE, folder)
    return OrderResult(False)


def sweep(log: LogFile, decoder: OutputDecoder, number: int, topic: str, start: int) -> OrderResult:
    """Delete kept records from the offset `start` on that are not needed any more. The result is the next offset."""
    with log.transaction():
        needed, count, gone = _needed(log, decoder, number), 0, []
        for row in log.rows(topic, number, start, log.begin(topic, number)):
            count, start = count + 1, row[0] + 1
            if not needed(topic, row):
                gone.append(row[0])
            if count == _SWEEP_AT_ONCE:
                break
        log.delete_kept(topic, number, gone)
    return OrderResult(count == _SWEEP_AT_ONCE, start)


def _needed(log: LogFile, decoder: OutputDecoder, number: int) -> Callable[[str, Row], bool]:
    """A call in the table needs all of its records. A ledger needs the decisions with its entries."""

    def needed(topic: str, row: Row) -> bool:
        key = row[2] or b""
        if log.is_in_table(number, key):
            return True
        if topic != "decisions" or not key.startswith(_LEDGER):
            return False
        found = log.in_table(number, '"key" = ?', key_in_table("").encode() + key)
        answer = ledger_answer(decoder.decision(row[3])) if found else None
        if answer is None or answer.body is None:
            return False
        ledger = ledger_of(decoder.record(found[0][1]))
        if needs_only_newest_entry(PREFIX + answer.name):
            return answer.ledger.newest_seq == ledger.newest_seq
        return answer.ledger.incarnation == ledger.incarnation

    return needed
