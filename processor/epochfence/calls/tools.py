"""`Tool`, the runtime's configuration of a tool, and `Effect`, the input to its undo and lookup.

A `book` call that times out is *in doubt*: it has no result, but its request may still take effect (*land*). So its
undo is not final until that is ruled out. From the start of the call:

    timeout_ms        the first deadline
    max_duration_ms   the latest deadline, after heartbeats or retries
    effect_window_ms  `settle_ms` after the last request has timed out; nothing can land any more

Arguments and results are bytes at this layer.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, get_args

from epochfence.clients.compensator import CompensationRun, NoAnswer, NotCompensated
from epochfence.clients.function_runner import PreStartCheck
from epochfence.errors import UsageError
from epochfence.protocol.conventions.failed_undos import EPOCHS_WITHOUT_UNDO
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.events import MAX_TIMEOUT_MS
from epochfence.system.attribute_alias import Alias

InDoubt = Literal["undo", "finish"]
"""How to resolve a call in doubt: undo it, or complete it by lookup or retry."""

SETTLE_MS = 10_000
_MAX_EPOCHS = 8
_SHORT_SETTLE_MS = 25_000
"""A wait that fits into the 30 s which the processor, by default, adds to `Tool.timeout_in_log_ms`."""


class PersonNeeded(NotCompensated):
    """Raise from an undo that no retry can fix. The call is escalated to an operator immediately, with `reason`."""

    remark = ReasonCode.REFUSED  # the reason code in the log

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class UndoFailedError(Exception):
    """Wraps an error from a tool's undo or lookup, so that it is not retried as a log error."""


class CannotUndoNow(NoAnswer):
    """Raise from an undo that sent nothing because credentials are missing. It then waits for `Tool.can_undo`."""


async def _noop_check() -> None:
    pass


@dataclass(frozen=True, slots=True)
class Effect:
    """The possible effect of a call, as passed to its undo and lookup.

    - `answer`: the tool's result, or None if it has not returned one.
    - `before`: the prior state, as read by `Request.before`.
    - `is_last`: False if the tool's request may still land, in which case the undo will run again.
    - `check_last`: await this after any wait, just before contacting the backend. It raises NoAnswer if the undo or
      lookup is no longer needed.
    """

    call_id: str
    arguments: bytes
    idempotency_key: str
    answer: bytes | None
    result = Alias[bytes | None]("answer")
    before: bytes | None
    labels: Mapping[str, str]
    is_last: bool
    run: CompensationRun = field(repr=False)
    check_last: PreStartCheck = field(default=_noop_check, repr=False, compare=False)
    require_still_needed = Alias[PreStartCheck]("check_last")

    def with_pre_start_check(self, check: PreStartCheck) -> "Effect":
        """Return a copy whose `require_still_needed` is `check`."""
        return replace(self, check_last=check)


@dataclass(frozen=True)
class Tool:
    """A tool whose calls are fenced. `name` identifies it in the log.

    - `settle_ms`: how long after the deadline an unanswered request can still land.
    - `max_timeout_ms`: how far from the start heartbeats can extend the deadline.
    - `linger_ms`: how long the first undo waits for a tool that is still running.
    - `settles_after_answer`: the effect may land after a late result, so the final undo still waits for `settle_ms`.

    Undoing:

    - `undo`: removes an effect, and returns once it is gone. If None, an aborted call goes to an operator.
    - `can_undo`: takes the effect and the call_id of its undo. While it returns False, this process leaves the undo to
      others and polls every second. That counts as a failure only if it raises NotCompensated.
    - `target`: maps arguments to a key, or None. A call waits for aborted calls with the same key, whose undo could
      remove its effect too. Tools with the same `target_scope` (by default, the name) share keys.

    Getting a result:

    - `in_doubt`: with "finish", a late result is kept, and a lost one is looked up or retried within `max_duration_ms`.
    - `lookup`: returns a call's lost result from the backend, or None. Raises NoEffect if the backend refused the call.
    - `idempotent`: a repeated request may restart the tool of an open call whose process seems to have died.
    - `max_attempts`: per call. If None, only time limits them.
    - `trusts_own_status`: the tool declares `is_refusal`, so a status code on its own exceptions can stop retries.
    - `answer_if_too_large`: stored in place of a result that exceeds the log's limit. Without it, the call is undone.
    """

    name: str
    undo: Callable[[Effect], Awaitable[object]] | None
    timeout_ms: int = 30_000
    settle_ms: int = SETTLE_MS
    max_timeout_ms: int | None = None
    lookup: Callable[[Effect], Awaitable[bytes | None]] | None = None
    idempotent: bool = False
    linger_ms: int = 0
    target: Callable[[bytes], bytes | None] = bytes  # by default, the arguments themselves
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
        validate_in_doubt(self.in_doubt)
        if not 1 <= self.timeout_ms <= self.max_duration_ms <= MAX_TIMEOUT_MS:
            raise UsageError(f"{self.name}: its timeout must be 1 ms to 30 days, and not longer than its max_timeout")
        if not 0 <= self.settle_ms <= MAX_TIMEOUT_MS:
            raise UsageError(f"{self.name}: its settle must be 0 to 30 days")

    def has_attempt_after(self, attempts: int) -> bool:
        """Return whether `max_attempts` allows another attempt after this many."""
        return self.max_attempts is None or attempts < self.max_attempts

    @cached_property
    def recovers_forward(self) -> bool:
        """Whether a call in doubt is completed instead of undone."""
        return self.in_doubt == "finish"

    @cached_property
    def max_duration_ms(self) -> int:
        """The time from a call's start to its latest possible deadline."""
        if self.max_timeout_ms is not None:
            return self.max_timeout_ms
        if self.recovers_forward:
            return min(2 * (self.timeout_ms + self.settle_ms), MAX_TIMEOUT_MS)
        return self.timeout_ms

    @cached_property
    def effect_window_ms(self) -> int:
        """The time from a call's start until none of its backend requests can still take effect."""
        # A retry may start just before the deadline.
        last_attempt_ms = self.timeout_ms if self.recovers_forward else 0
        return self.max_duration_ms + last_attempt_ms + self.settle_ms

    @cached_property
    def timeout_in_log_ms(self) -> int:
        """The timeout that the log's processor applies in case this process dies. Clients enforce the real deadline.

        It applies to the undo too, which stays open until no request can land. Each expiry uses up one of `max_epochs`,
        so too short a value would send a healthy call to an operator.
        """
        if self.settle_ms + self.linger_ms <= _SHORT_SETTLE_MS and not self.recovers_forward:
            return self.max_duration_ms
        return min(self.effect_window_ms + self.linger_ms, MAX_TIMEOUT_MS)

    def timeouts_of(self, timeout_in_log_ms: int) -> tuple[int, int]:
        """Return a logged call's (timeout, maximum timeout with heartbeats), in ms.

        If the tool's options have changed since the call opened, the logged timeout is used for both.
        """
        if timeout_in_log_ms != self.timeout_in_log_ms:
            return timeout_in_log_ms, timeout_in_log_ms
        return self.timeout_ms, self.max_duration_ms

    @cached_property
    def max_epochs(self) -> int:
        """Each timeout starts a new *epoch* of a call. One that runs out of epochs goes to an operator."""
        # Without an undo there is nothing to wait for, unless a late result can still finish the call.
        return EPOCHS_WITHOUT_UNDO if self.undo is None and not self.recovers_forward else _MAX_EPOCHS

    # Released names.
    finishes = Alias[bool]("recovers_forward")
    longest_ms = Alias[int]("max_duration_ms")
    quiet_ms = Alias[int]("effect_window_ms")


def validate_in_doubt(in_doubt: object) -> None:
    if in_doubt not in get_args(InDoubt):
        raise UsageError(f'in_doubt is {in_doubt!r:.40}: write in_doubt="finish" or in_doubt="undo"')
