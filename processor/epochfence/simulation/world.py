"""The model checker's *world*: everything outside the processor.

The *gateway* runs the tool, the *compensator* runs its undo, and both act on one resource. `iter_moves` yields every
step they could take next. A crash is modelled as not moving, so a dispatch may wait forever or be redelivered.

Participants keep the *promises* in docs/protocol.md, the protocol's assumptions about them. One can be broken on
purpose to show that it is needed. For example, with a *final* compensator the resource tracks the highest epoch (fence
token) it has seen and rejects older writes.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import NamedTuple

from epochfence.protocol.vocabulary import Orphans, Outcome, Policy


class Promise(StrEnum):
    """An assumption about a participant. The values are the arguments of `--break`."""

    FINAL = "final"
    FAILURE_HONEST = "failure-honest"
    STARTED_ONCE = "started-once"
    KEY_HONOURED = "key-honoured"
    ANSWERED = "answered"
    ANSWERED_LAST = "answered-last"
    EXECUTION_ID = "execution-id"
    OK_HONEST = "ok-honest"
    NO_BLIND_INVERSE = "no-blind-inverse"
    IDEMPOTENT_SKIP = "idempotent-skip"


WHAT_IS_PROMISED = {
    Promise.FINAL: "after a compensation the resource refuses every older fence token",
    Promise.FAILURE_HONEST: "FAILURE means that no execution under the token had an effect or can still have one",
    Promise.STARTED_ONCE: "a dispatch is started at most once, unless the tool is declared idempotent",
    Promise.KEY_HONOURED: "executions of an idempotent tool under one key have one effect",
    Promise.ANSWERED: "every execution that was started is answered, if only with UNKNOWN",
    Promise.ANSWERED_LAST: "an execution has no effect after its answer",
    Promise.EXECUTION_ID: "each execution has an execution_id of its own",
    Promise.OK_HONEST: "a compensator's OK means that the effect is absent",
    Promise.NO_BLIND_INVERSE: "a compensator undoes only an effect that it finds",
    Promise.IDEMPOTENT_SKIP: "a compensator answers a finished key with the execution_id of the first run",
}


@dataclass(frozen=True, slots=True)
class ExplorationSettings:
    """The settings of an exploration: the call, the participants, and the limits."""

    policy: Policy = Policy.COMPENSATE
    orphans: Orphans = Orphans.REPORT
    idempotent: bool = False
    """Whether the tool is declared idempotent, so that a dispatch may start it twice. REPLAY needs such a tool."""
    epochs: int = 3
    """max_epochs of the call."""
    duplicates: int = 1
    """How many replies may be delivered twice."""
    deliveries: int = 2
    """How often a dispatch may be delivered to its gateway or compensator."""
    operator_epochs: int = 1
    """How many epochs an operator may add beyond max_epochs."""
    hostile: int = 0
    """How many events may come from a sender that ignores the protocol."""
    broken: Promise | None = None

    def keeps(self, promise: Promise) -> bool:
        return promise is not self.broken and promise in self.relied_on()

    def relied_on(self) -> tuple[Promise, ...]:
        """Return the promises that the protocol needs under these settings.

        `Orphans.REPORT` needs a final compensator. `Orphans.COMPENSATE` instead needs a reply after every execution.
        """
        final = self.orphans is Orphans.REPORT
        left_out = {Promise.ANSWERED, Promise.ANSWERED_LAST} if final else {Promise.FINAL}
        left_out.add(Promise.STARTED_ONCE if self.runs_again else Promise.KEY_HONOURED)
        if final or not self.runs_again:
            # Unique ids are irrelevant if the tool runs only once, or if late results are merely reported.
            left_out.add(Promise.EXECUTION_ID)
        return tuple(promise for promise in Promise if promise not in left_out)

    @property
    def runs_again(self) -> bool:
        return self.idempotent or self.policy is Policy.REPLAY


class ExecutionState(IntEnum):
    """The state of one execution of a CALL dispatch."""

    RUNNING = 1
    LANDED = 2
    """The effect exists, but no result has been sent yet."""
    OVER = 3
    HAD_EFFECT = 4
    GIVEN_UP = 5
    """The gateway has reported UNKNOWN, but the execution may still take effect."""


class Executions(NamedTuple):
    """The gateway's state for one CALL dispatch."""

    epoch: int
    failed: bool
    """The gateway has reported FAILURE for this epoch, so it must not run the tool again."""
    runs: tuple[ExecutionState, ...]


class PendingCompensation(NamedTuple):
    """The compensator's state for one COMPENSATE dispatch."""

    epoch: int
    key: int
    delivered: int


class Outside(NamedTuple):
    """The state of the resource and the participants, and the remaining fault budgets."""

    effects: int
    """The number of existing effects of the call; -1 if a missing effect was undone."""
    highest_token: int
    """The highest epoch that the resource has seen; 0 if it does not remember tokens."""
    calls: tuple[Executions, ...]
    compensations: tuple[PendingCompensation, ...]
    keys_done: tuple[int, ...]
    duplicates: int
    hostile: int

    @property
    def at_rest(self) -> bool:
        """Whether no started execution can still produce an effect or a reply."""
        moving = (ExecutionState.RUNNING, ExecutionState.LANDED, ExecutionState.GIVEN_UP)
        return not any(run in moving for call in self.calls for run in call.runs)


class PendingAnswer(NamedTuple):
    """A Result (if `from_tool`) or Compensation in flight to the processor."""

    from_tool: bool
    epoch: int
    execution_id: str
    outcome: Outcome


class ParticipantStep(NamedTuple):
    actor: str
    what: str
    after: Outside
    answers: tuple[PendingAnswer, ...]


def start(settings: ExplorationSettings) -> Outside:
    return Outside(0, 0, (), (), (), settings.duplicates, settings.hostile)


def moves(outside: Outside, settings: ExplorationSettings) -> Iterator[ParticipantStep]:
    for call in outside.calls:
        yield from _gateway(outside, call, settings)
    for asked in outside.compensations:
        if asked.delivered < settings.deliveries:
            yield from _compensator(outside, asked, settings)


# ---- the gateway and its tool -----------------------------------------------------------------------------------


def _gateway(outside: Outside, call: Executions, settings: ExplorationSettings) -> Iterator[ParticipantStep]:
    again = settings.idempotent or settings.broken is Promise.STARTED_ONCE
    if not call.failed and len(call.runs) < (settings.deliveries if again else 1):
        started = call._replace(runs=(*call.runs, ExecutionState.RUNNING))
        yield ParticipantStep("gateway", f"starts the call of epoch {call.epoch}", _with_call(outside, started), ())
    for number, run in enumerate(call.runs):
        if run is ExecutionState.RUNNING:
            yield from _running(outside, call, number, settings)
        elif run is ExecutionState.LANDED:
            yield from _landed(outside, call, number, settings)
        elif run is ExecutionState.GIVEN_UP:
            yield _ended(outside, call, number, "dies without an effect")
            if not _is_refused(outside, call, settings):
                after = _ended(outside, call, number, "has its effect without an answer", ExecutionState.HAD_EFFECT)
                yield after._replace(after=_effect_lands(after.after, call.epoch, settings))


def _running(
    outside: Outside, call: Executions, number: int, settings: ExplorationSettings
) -> Iterator[ParticipantStep]:
    unreported, unfinished = _may_go_silent(settings)
    if not _is_refused(outside, call, settings):
        landed = _ended(outside, call, number, "has its effect", ExecutionState.LANDED)
        yield landed._replace(after=_effect_lands(landed.after, call.epoch, settings))
    others = call.runs[:number] + call.runs[number + 1 :]
    if all(run is ExecutionState.OVER for run in others) or not settings.keeps(Promise.FAILURE_HONEST):
        yield _ended(
            outside, call._replace(failed=True), number, "fails", ExecutionState.OVER, settings, Outcome.FAILURE
        )
    yield _ended(outside, call, number, "ends without an effect", ExecutionState.OVER, settings, Outcome.UNKNOWN)
    if unreported:
        yield _ended(outside, call, number, "dies without an effect, unreported")
    if unfinished:
        yield _ended(
            outside, call, number, "is given up while it runs", ExecutionState.GIVEN_UP, settings, Outcome.UNKNOWN
        )


def _landed(
    outside: Outside, call: Executions, number: int, settings: ExplorationSettings
) -> Iterator[ParticipantStep]:
    had = ExecutionState.HAD_EFFECT
    yield _ended(outside, call, number, "is answered", had, settings, Outcome.SUCCESS)
    yield _ended(outside, call, number, "is answered by a gateway that forgot", had, settings, Outcome.UNKNOWN)
    if settings.duplicates:
        both = (Outcome.SUCCESS, Outcome.UNKNOWN)
        yield _ended(outside, call, number, "is answered, and again by a gateway that forgot", had, settings, *both)
    if settings.broken is Promise.FAILURE_HONEST:
        yield _ended(outside, call, number, "is told as a failure", had, settings, Outcome.FAILURE)
    if _may_go_silent(settings)[0]:
        yield _ended(outside, call, number, "dies after its effect, unreported", had)


def _may_go_silent(settings: ExplorationSettings) -> tuple[bool, bool]:
    """Return whether an execution may (end without a reply, be replied to while still running)."""
    final = settings.keeps(Promise.FINAL)
    return final or settings.broken is Promise.ANSWERED, final or settings.broken is Promise.ANSWERED_LAST


def _is_refused(outside: Outside, call: Executions, settings: ExplorationSettings) -> bool:
    return settings.keeps(Promise.FINAL) and call.epoch < outside.highest_token


def _effect_lands(outside: Outside, epoch: int, settings: ExplorationSettings) -> Outside:
    one_effect = settings.keeps(Promise.KEY_HONOURED)
    effects = max(outside.effects, min(outside.effects + 1, 1)) if one_effect else outside.effects + 1
    return _seen(outside._replace(effects=effects), epoch, settings)


def _seen(outside: Outside, epoch: int, settings: ExplorationSettings) -> Outside:
    if not settings.keeps(Promise.FINAL):
        return outside
    return outside._replace(highest_token=max(outside.highest_token, epoch))


def _ended(
    outside: Outside,
    call: Executions,
    number: int,
    what: str,
    run: ExecutionState = ExecutionState.OVER,
    settings: ExplorationSettings | None = None,
    *outcomes: Outcome,
) -> ParticipantStep:
    """Move execution `index` to `new_state`, sending one reply per outcome."""
    runs = (*call.runs[:number], run, *call.runs[number + 1 :])
    shared_id = settings is not None and settings.broken is Promise.EXECUTION_ID
    name = "x" if shared_id else f"x{call.epoch}.{number + 1}"
    answers = tuple(PendingAnswer(True, call.epoch, name, outcome) for outcome in outcomes)
    after = _with_call(outside, call._replace(runs=runs))
    said = ", ".join(outcomes)
    actor = "gateway" if outcomes else "tool"
    return ParticipantStep(
        actor, f"execution x{call.epoch}.{number + 1} {what}" + (f": {said}" if said else ""), after, answers
    )


def _with_call(outside: Outside, call: Executions) -> Outside:
    calls = tuple(call if other.epoch == call.epoch else other for other in outside.calls)
    return outside._replace(calls=calls)


# ---- the compensator --------------------------------------------------------------------------------------------


def _compensator(
    outside: Outside, asked: PendingCompensation, settings: ExplorationSettings
) -> Iterator[ParticipantStep]:
    epoch = asked.epoch
    key = asked.key
    compensations = tuple(
        asked._replace(delivered=asked.delivered + 1) if other.epoch == epoch else other
        for other in outside.compensations
    )
    before = outside._replace(compensations=compensations)
    name = f"c{key}"
    if key in outside.keys_done:
        skipped = f"{name}.{epoch}" if settings.broken is Promise.IDEMPOTENT_SKIP else name
        yield _compensated(f"skips key {key} in epoch {epoch}, it is done: OK", before, epoch, Outcome.OK, skipped)
        return
    undone = _undo(before, epoch, settings)
    done = undone._replace(keys_done=tuple(sorted((*undone.keys_done, key))))
    yield _compensated(f"undoes under key {key} in epoch {epoch}: OK", done, epoch, Outcome.OK, name)
    yield _compensated(f"fails in epoch {epoch}: FAILED", before, epoch, Outcome.FAILED, f"f{epoch}")
    yield _compensated(f"undoes in epoch {epoch} and forgets: UNKNOWN", undone, epoch, Outcome.UNKNOWN, f"u{epoch}")
    yield ParticipantStep("compensator", f"undoes in epoch {epoch} and dies", undone, ())
    if settings.broken is Promise.OK_HONEST:
        lied = before._replace(keys_done=done.keys_done)
        yield _compensated(f"does nothing in epoch {epoch}: OK", lied, epoch, Outcome.OK, name)


def _undo(outside: Outside, epoch: int, settings: ExplorationSettings) -> Outside:
    effects = 0
    if settings.broken is Promise.NO_BLIND_INVERSE:
        effects = max(outside.effects - 1, -1)
    return _seen(outside._replace(effects=effects), epoch, settings)


def _compensated(what: str, after: Outside, epoch: int, outcome: Outcome, execution_id: str) -> ParticipantStep:
    return ParticipantStep("compensator", what, after, (PendingAnswer(False, epoch, execution_id, outcome),))
