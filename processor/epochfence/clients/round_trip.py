"""Appends an event and waits for its committed decision. It also makes the ids of events."""

import asyncio
import os
from collections.abc import Callable, Iterable
from typing import Any

from epochfence.clients import cluster_retries
from epochfence.clients.connections.interface import Connection, Watch
from epochfence.clients.outcomes import Answer
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions import remarks
from epochfence.protocol.conventions.questions import question_event
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Timeout
from epochfence.protocol.vocabulary import Reason
from epochfence.system.abandoned_tasks import abandon, is_abandoned
from epochfence.system.asyncio_compat import timeout

_LAST_ANSWER_S = 10.0


class UnansweredError(ClusterError):
    """No committed decision came in time. The event may be in the log and have its effect, or not."""


class CallRefusedError(UsageError):
    """The processor has rejected the event itself, so the decision says nothing about a call.

    `reason` is its reason.
    """

    def __init__(self, call_id: str, reason: Reason, what_to_do: str) -> None:
        super().__init__(f"call {call_id!r}: {reason}: {what_to_do}")
        self.reason = reason


class CallConflictError(UsageError):
    """The call_id belongs to a call with another tool, other arguments or another idempotency key.

    `standing`: the state of that call (`epochfence.clients.outcomes`).
    """

    def __init__(self, message: str, standing: "Answer | None" = None) -> None:
        super().__init__(message)
        self.standing = standing


class NoSuchCallError(EpochfenceError):
    """There is no call with this id. It was never opened, or it is forgotten."""


def new_id(why: str = "") -> str:
    """A new event_id or execution_id.

    `why` becomes its first part. The decision repeats the id, so readers see the reason. A second line of `why` is a
    detail for users: see `epochfence.protocol.conventions.remarks`.
    """
    random_part = os.urandom(16).hex()  # a fifth of the time of uuid.uuid4, and a call takes four
    if not why:
        return random_part
    reason, _, detail = why.partition("\n")
    return remarks.event_id(reason, random_part, detail)


async def ask(
    connection: Connection,
    watch: Watch,
    event: Event,
    timeout_ms: int,
    *,
    skipped: Callable[[CommittedDecision], object] | None = None,
) -> CommittedDecision:
    """Append an event and wait for the decision about it. Earlier decisions of the watch only go to `skipped`.

    Raises UnansweredError if no decision comes within `timeout_ms`, and UsageError if the event cannot be written.
    """
    try:
        async with timeout(timeout_ms / 1000):
            await connection.append(event)
            while True:
                committed = await watch.next()
                if answers(committed.decision, event):
                    return committed
                if skipped is not None:
                    skipped(committed)
    except TimeoutError:
        raise UnansweredError(
            f"no decision about call {event.call_id!r} within {timeout_ms:,} ms. Is a processor running? `epochfence "
            "doctor` shows it, and `epochfence run` starts one"
        ) from None
    except ClusterError as error:
        raise UnansweredError(str(error)) from None


def answers(decision: Decision, event: Event) -> bool:
    """Whether the decision is about this event. The event_id is unique among the events of a call."""
    return decision.input.event_id == event.event_id


def question(call_id: str, source: str, now_ms: int, event_id: str = "") -> Timeout:
    """An event that changes nothing. The decision about it contains the state of the call."""
    return question_event(event_id or new_id(), call_id, f"{source} asks where the call stands", now_ms)


async def end_tasks(tasks: Iterable["asyncio.Task[Any]"]) -> None:
    """Cancel tasks and wait for their ends.

    A plain function in a thread cannot be cancelled, so this waits for it. After that it has 10 s to send its answer.
    An abandoned task abandons them too, and does not wait.
    """
    pending = set(tasks)
    if is_abandoned():
        abandon(pending)
        return
    while pending:
        for task in pending:
            task.cancel()
        _, pending = await asyncio.wait(pending, timeout=_LAST_ANSWER_S)


# ---- programs written for earlier releases may use these ------------------------------------------------------------

again_and_again = cluster_retries.retry
pauses_s = cluster_retries.pauses_s
