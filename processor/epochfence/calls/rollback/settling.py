"""Roll back a success whose effect may not have landed yet, as after an HTTP 202.

The success of a deferred tool is *settling* for `settle` after the result. Its undo then runs at once, and a
last time when it has settled. The undo call stays open until then, so equal calls wait for it, and so do calls and
undos on its resources. The rollback goes on after the first undo, which announces the last one in its lease.
"""

import asyncio
import re
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, Literal

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, parse_json_object
from epochfence.calls.rollback.plan_types import LoadedCall
from epochfence.calls.rollback.reports import Blocker
from epochfence.clients.connections.interface import find_partition
from epochfence.clients.ledgers import to_stored_name
from epochfence.clients.outcomes import Committed
from epochfence.conventions.relations import LOCK_COUNT_LABEL
from epochfence.errors import ClusterError, LogError
from epochfence.protocol.ledgers import LEDGER_PREFIX, parse_ledger_response
from epochfence.system.tasks import cancel_and_wait, timeout
from epochfence.wire.call_names import CallRef

Settling = Literal["settling"]
SETTLING: Final[Settling] = "settling"
_WORD = re.compile(r"[0-9A-Za-z]+|[^\W0-9A-Za-z_]+")  # some scripts put no space before an id


async def fetch_result_ms(call_log: CallLog, success: Committed) -> int:
    """Return when the log accepted the result. If that is unknown, it may have been just now."""
    partition = find_partition(call_log.connection, success.call_id)
    with suppress(LogError):
        try:
            async with timeout(call_log.answer_timeout_ms / 1000):
                return (await call_log.connection.decision(partition, success.seq)).timestamp_ms
        except TimeoutError:
            raise ClusterError(f"call {success.call_id!r} could not be read in time") from None
    return call_log.latest_now_ms()


def find_dependent_ids(newest_first: Sequence[LoadedCall]) -> set[str]:
    """Return the calls whose resource an earlier call may have created. A rollback waits for their last undos.

    `create_note` cannot lock an id that the backend has yet to assign. If it were undone before the last undo of
    `delete_note(7)`, that one would recreate the note. A result may be a sentence and an argument a path, so an
    argument's last word is looked for among the earlier call's words. A match by chance only causes a wait.
    """
    created_words: set[str] = set()
    dependent_ids = set()
    for state, call in reversed(newest_first):
        arguments = list(_iter_scalars(parse_json_object(call.arguments)))
        if LOCK_COUNT_LABEL in call.labels:
            if any(_split_words(value)[-1] in created_words for value in arguments):
                dependent_ids.add(call.call_id)
        elif isinstance(state, Committed):
            names = [value for value in arguments if isinstance(value, str)]
            for value in (*names, *_iter_scalars(parse_json_object(state.payload))):
                created_words.update(_split_words(value))
    return dependent_ids


def _split_words(value: str | int) -> list[str]:
    return _WORD.findall(str(value)) or [str(value)]


def _iter_scalars(value: Any) -> Iterator[str | int]:
    if isinstance(value, dict):
        value = [item for key, item in value.items() if key != "@types"]  # that one is the fence's own
    if isinstance(value, list):
        for item in value:
            yield from _iter_scalars(item)
    elif type(value) in (str, int) and value != "":
        yield value


async def wait_for_first_undo(
    call_log: CallLog, undo: CallRef, whole_undo: Coroutine[Any, Any, Blocker | None]
) -> Blocker | Settling | None:
    """Return SETTLING once only the last undo remains, unless `whole_undo` ends first."""
    whole = asyncio.create_task(whole_undo)
    first = asyncio.create_task(_wait_until_only_last_undo_remains(call_log, undo))
    try:
        await asyncio.wait([whole, first], return_when=asyncio.FIRST_COMPLETED)
        return whole.result() if whole.done() else first.result()
    finally:
        await cancel_and_wait([whole, first])


async def _wait_until_only_last_undo_remains(call_log: CallLog, undo: CallRef) -> Settling:
    leases = ledgers.undo_leases(undo)
    with call_log.connection.watch(LEDGER_PREFIX + to_stored_name(leases.name)) as watch:
        lease = await call_log.ledger(leases).fetch_newest_entry()
        while lease is None or not lease.is_settling or lease.refusal_reason is not None:
            response = parse_ledger_response((await watch.next()).decision)
            if response is not None and response.body:
                lease = leases.parse(parse_json_object(response.body))
    return SETTLING
