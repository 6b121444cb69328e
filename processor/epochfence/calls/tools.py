"""A tool as the core knows it, and what its undo gets. All values are bytes here."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, get_args

from epochfence.clients.compensator import CompensationRun, NoAnswer, NotCompensated
from epochfence.clients.function_runner import LastCheck
from epochfence.errors import UsageError
from epochfence.protocol.conventions.failed_undos import EPOCHS_WITHOUT_UNDO as EPOCHS_WITHOUT_UNDO
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.events import MAX_TIMEOUT_MS

InDoubt = Literal["undo", "finish"]
"""The way in which the fence ends a call that may have an effect and has no answer."""

SETTLE_MS = 10_000
_EPOCHS = 8
_SHORT_SETTLE_MS = 25_000
"""An undo may stay open for this long before the watchdog, with its default grace, uses up an epoch."""


class PersonNeeded(NotCompensated):
    """Raised by an undo that cannot succeed on a retry. The call is escalated at once, with the reason."""

    remark = Why.REFUSED

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class UndoFailedError(Exception):
    """Carries an error of a tool's undo or lookup past the retries that are meant for the log."""


class CannotUndoNow(NoAnswer):
    """Raised by an undo that has sent nothing, because it lacks credentials. It waits for `Tool.can_undo`."""


async def _check_nothing() -> None:
    pass


@dataclass(frozen=True, slots=True)
class Effect:
    """The possible effect of a call, for its undo and its lookup.

    `answer` is None if the tool has not answered. `before` is the value of `Request.before`. `is_last` is False if the
    tool may still have an effect, and the undo will therefore run again. A function that has had to wait awaits
    `check_last` before its request. That raises NoAnswer if the request is not wanted any more.
    """

    call_id: str
    arguments: bytes
    idempotency_key: str
    answer: bytes | None
    before: bytes | None
    labels: Mapping[str, str]
    is_last: bool
    run: CompensationRun = field(repr=False)
    check_last: LastCheck = field(default=_check_nothing, repr=False, compare=False)


@dataclass(frozen=True)
class Tool:
    """A tool whose calls are fenced. `name` is its name in the log.

    - `undo`: removes an effect, and returns when it is absent. None: the call is escalated instead.
    - `settle_ms`: time after the deadline in which a request without an answer can still land.
    - `max_timeout_ms`: heartbeats move the deadline up to this time after the start.
    - `lookup`: returns the answer of a call whose own answer was lost, or None. It raises NoEffect for a refusal.
    - `idempotent`: a repeated call starts the tool again while the call is open, if its lease has expired.
    - `linger_ms`: the first undo waits this long for a tool that still runs.
    - `target`: makes the arguments comparable. A call waits for a given-up call with the same target. None from it
      means that the call waits for no other.
    - `target_scope`: tools with the same text here share their targets. By default a tool has its own.
    - `can_undo`: gets an effect and the call_id of its compensation. While it returns False, this process leaves the
      undo to others, and asks again each second. The wait is no failure, unless it raises NotCompensated.
    - `in_doubt`: with "finish", a late answer is taken, and a lost one is looked up or asked for again. The caller then
      waits for up to `max_timeout_ms`, by default twice `timeout_ms + settle_ms`.
    - `answer_if_too_large`: is stored in place of an answer that the log would refuse. Without it, the call is undone.
    - `max_attempts`: the most starts of the tool for one call. None: only time limits them.
    - `settles_after_answer`: the effect may follow a late answer, so the last undo still waits for `settle_ms`.
    - `trusts_own_status`: the tool declares `is_refusal`, so a status on its author's exception can end the retries.
    """

    name: str
    undo: Callable[[Effect], Awaitable[object]] | None
    timeout_ms: int = 30_000
    settle_ms: int = SETTLE_MS
    max_timeout_ms: int | None = None
    lookup: Callable[[Effect], Awaitable[bytes | None]] | None = None
    idempotent: bool = False
    linger_ms: int = 0
    target: Callable[[bytes], bytes | None] = bytes
    can_undo: Callable[[Effect, str], Awaitable[bool]] | None = None
    target_scope: str = ""
    in_doubt: InDoubt = "undo"
    answer_if_too_large: bytes | None = None
    max_attempts: int | None = None
    settles_after_answer: bool = False
    trusts_own_status: bool = False

    def __post_init__(self) -> None:
        if not self.name:
            raise UsageError("the name of a tool must not be empty")
        require_in_doubt(self.in_doubt)
        if not 1 <= self.timeout_ms <= self.longest_ms <= MAX_TIMEOUT_MS:
            raise UsageError(f"{self.name}: its timeout must be 1 ms to 30 days, and not longer than its max_timeout")
        if not 0 <= self.settle_ms <= MAX_TIMEOUT_MS:
            raise UsageError(f"{self.name}: its settle must be 0 to 30 days")

    def has_attempt_after(self, attempts: int) -> bool:
        """Whether `max_attempts` allows another start of the tool."""
        return self.max_attempts is None or attempts < self.max_attempts

    @cached_property
    def finishes(self) -> bool:
        """Whether a call in doubt is finished, and not undone."""
        return self.in_doubt == "finish"

    @cached_property
    def longest_ms(self) -> int:
        """The time from the start to the latest deadline."""
        if self.max_timeout_ms is not None:
            return self.max_timeout_ms
        if self.finishes:
            return min(2 * (self.timeout_ms + self.settle_ms), MAX_TIMEOUT_MS)
        return self.timeout_ms

    @cached_property
    def quiet_ms(self) -> int:
        """The time from the start after which no request of a call can land."""
        last_try_ms = self.timeout_ms if self.finishes else 0  # it may begin just before the deadline
        return self.longest_ms + last_try_ms + self.settle_ms

    @cached_property
    def timeout_in_log_ms(self) -> int:
        """The time of an epoch for the watchdog. The clients keep the real deadline.

        An undo stays open until the call has settled. The watchdog must not use up the call's epochs in that time.
        """
        if self.settle_ms + self.linger_ms <= _SHORT_SETTLE_MS and not self.finishes:
            return self.longest_ms
        return min(self.quiet_ms + self.linger_ms, MAX_TIMEOUT_MS)

    def timeouts_of(self, timeout_in_log_ms: int) -> tuple[int, int]:
        """The timeout of a call without heartbeats, and its longest time with them, both in ms.

        If the call has opened with other options than today's, its timeout in the log is all that is known, and stands
        for both.
        """
        if timeout_in_log_ms != self.timeout_in_log_ms:
            return timeout_in_log_ms, timeout_in_log_ms
        return self.timeout_ms, self.longest_ms

    @cached_property
    def max_epochs(self) -> int:
        """The epochs of a call. A finishing call needs some for its late answer, also without an undo."""
        return EPOCHS_WITHOUT_UNDO if self.undo is None and not self.finishes else _EPOCHS


def require_in_doubt(in_doubt: object) -> None:
    """Raise UsageError if the option has none of its two values."""
    if in_doubt not in get_args(InDoubt):
        raise UsageError(f'in_doubt is {in_doubt!r:.40}: write in_doubt="finish" or in_doubt="undo"')
