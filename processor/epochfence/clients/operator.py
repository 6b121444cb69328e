"""Resolves calls whose effect may still exist: an operator repeats the undo, or says that it is gone or stays."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from epochfence.call_view.progress import ends_call
from epochfence.clients.closing_lookup import find_last_step
from epochfence.clients.connections.interface import Connection, Watch
from epochfence.clients.connections.log_reader import reader_of
from epochfence.clients.round_trip import NoSuchCallError, ask, end_tasks, new_id, question
from epochfence.errors import ClusterError, EpochfenceError, UsageError, must_be_text
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.closings import KEPT_EXECUTION_ID, prepares_keeping, signed_note
from epochfence.protocol.conventions.remarks import DETAIL_CHARACTERS, Why
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Timeout
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Cause, CommittedBy, Outcome, Reason, Status, Verdict
from epochfence.stories import State, state_after
from epochfence.stories.closings import describe_closing
from epochfence.stories.sentences import is_named
from epochfence.system.asyncio_compat import timeout

_OPEN: dict[Status | None, str] = {Status.INFLIGHT: State.RUNNING, Status.COMPENSATING: State.BEING_UNDONE}
_AT_ONCE = 500
"""The number of calls that are asked for at the same time."""
_MAX_REQUESTS = 8
"""Closing a call takes three requests at most, and one more for each epoch that another program raises meanwhile."""


class NothingToResolveError(EpochfenceError):
    """The call is settled and has no effect to undo."""


class CallChangedError(EpochfenceError):
    """The call is not as the operator has reviewed it, so nothing was recorded."""


class Resolved(NamedTuple):
    """The state of a call after a request to compensate it again."""

    call_id: str
    newest: CommittedDecision | None
    """The last decision that has changed the call, or None if no compensation was dispatched."""
    why_not: str = ""
    """The reason if no compensation was dispatched."""

    @property
    def undone(self) -> bool:
        """Whether the compensator has answered OK."""
        return self.newest is not None and state_after(self.newest.decision) is State.UNDONE

    @property
    def kept(self) -> bool:
        """Whether an operator has said that the effect stays."""
        return self.newest is not None and state_after(self.newest.decision) is State.KEPT


class Operator:
    """Acts for an operator on calls that are ESCALATED, unsettled, or have a reported effect.

    `name` is written into the log as the source. The log does not prove it.

    Raises NoSuchCallError if there is no such call, and NothingToResolveError if the call has nothing to resolve.
    Raises ClusterError if no decision comes within `answer_timeout_ms`; the request may still be decided later.

    Example:

        import asyncio
        from epochfence.clients import Compensator, MemoryJournal, NotCompensated, Planner, Terms, connect
        from epochfence.clients.operator import Operator

        async def refund(run):
            raise NotCompensated("the bank refuses")

        async def main():
            async with connect() as connection, Planner(connection, terms=Terms(max_epochs=2)) as planner:
                async with Compensator(connection, {"charge": refund}, journal=MemoryJournal()):
                    await planner.give_up(await planner.open("charge", call_id="order/42"))
                    await planner.settled("order/42", within_ms=30_000)
                operator = Operator(connection, "support")
                assert [call.call_id for call in await operator.standing()] == ["order/42"]
                async for found in operator.done("order/42"):  # an operator has refunded it by hand
                    print(found.decision.verdict)
                assert await operator.standing() == []

        asyncio.run(main())
    """

    def __init__(self, connection: Connection, name: str, *, answer_timeout_ms: int = 30_000) -> None:
        must_be_text(name=name)
        self._connection = connection
        self._name = name
        self._answer_timeout_ms = answer_timeout_ms

    async def standing(
        self, *, tool: str | None = None, since_ms: int | None = None, until_ms: int | None = None
    ) -> list[CallRecord]:
        """The calls whose effect may still exist. The call that has waited longest comes first.

        `tool`: only this tool. If no call has exactly this name, it also means the tool of any agent: `shop/TOOL`.
        `since_ms`, `until_ms`: only calls whose last epoch began in this range, or whose late success came in it, by
        the brokers' clocks. The list includes calls with `has_flagged_effect`, which cannot be compensated again.
        """
        has_exact_name = False

        def wanted(record: CallRecord) -> bool:
            nonlocal has_exact_name
            has_exact_name = has_exact_name or record.tool == tool  # a settled call counts too
            if tool is not None and not is_named(record.tool, tool):
                return False
            waits_since_ms = _waits_since_ms(record)
            if waits_since_ms < (since_ms or 0) or (until_ms is not None and waits_since_ms >= until_ms):
                return False
            return record.may_stand or record.has_flagged_effect

        calls = await reader_of(self._connection).calls(wanted)
        if has_exact_name:
            calls = [record for record in calls if record.tool == tool]
        return sorted(calls, key=_waits_since_ms)

    async def compensate_again(self, call_id: str) -> AsyncIterator[CommittedDecision]:
        """Ask for a fence, which works even if no epochs are left.

        It dispatches the compensation again (protocol, row 13).
        """
        with self._connection.watch(call_id) as watch:
            asked = await self._ask_for_state(watch, call_id)
            fenced = await self._send_fence(watch, asked.decision)
            await self._require_unsettled(fenced)
            yield fenced

    async def leave_to_a_person(self, again: Decision) -> CommittedDecision:
        """After `compensate_again`, keep the call among those that need an operator until its undo has succeeded.

        `again` is the decision that released the undo. This says at once what the watchdog says after its deadline.
        """
        now_ms = self._connection.now_ms()
        event = Timeout(
            new_id(), again.call_id, again.live_epoch, again.incarnation, Cause.WATCHDOG, self._name, now_ms
        )
        with self._connection.watch(again.call_id) as watch:
            return await ask(self._connection, watch, event, self._answer_timeout_ms)

    async def compensate_all_again(
        self, call_ids: Iterable[str], *, silence_ms: int = 10_000
    ) -> AsyncIterator[Resolved]:
        """Compensate many calls again. Yields each call when its compensator has undone it or has given up.

        If no compensator answers for `silence_ms`, the other calls are yielded in their current states. If a call
        cannot be compensated again, it is yielded with the reason.
        """
        ids = iter(call_ids)
        silence = _Silence(silence_ms / 1000)
        while batch := list(islice(ids, _AT_ONCE)):
            tasks = [asyncio.ensure_future(self._undo_and_follow(call_id, silence)) for call_id in batch]
            try:
                for resolved in asyncio.as_completed(tasks):
                    yield await resolved
            finally:
                await end_tasks([task for task in tasks if not task.done()])

    async def _undo_and_follow(self, call_id: str, silence: "_Silence") -> Resolved:
        """Dispatch the compensation again, and follow the call until it is closed or escalated, or nobody answers."""
        with self._connection.watch(call_id) as watch:
            changes = _Changes(watch)
            try:
                asked = await self._ask_for_state(watch, call_id)
                fenced = await self._send_fence(changes, asked.decision)
                await self._require_unsettled(fenced)
            except EpochfenceError as error:
                if changes.newest is not None and ends_call(changes.newest.decision):
                    return Resolved(call_id, changes.newest)
                return Resolved(call_id, None, str(error))
            silence.begin()
            newest = changes.newest or fenced
            while not ends_call(newest.decision) and newest.decision.verdict is not Verdict.ESCALATE:
                committed = await silence.next_decision(changes)
                if committed is None:
                    break
                newest = changes.newest or committed
            return Resolved(call_id, newest)

    async def done(
        self, call_id: str, note: str = "", *, reviewed: CallRecord | None = None
    ) -> AsyncIterator[CommittedDecision]:
        """Say, in the place of the compensator, that the effect of the call is absent. Yields each decision.

        The last decision says how the call stands. It is not this operator's if somebody else has closed the call
        first, or if a late answer has come meanwhile. With `reviewed`, a record from `standing`, it raises
        CallChangedError if the call has had a late answer or a new epoch since.

        Raises UsageError if the note is too long.
        """
        async for committed in self._close(call_id, self._remark(Why.BY_HAND, note), new_id(), reviewed):
            yield committed

    async def keep(
        self, call_id: str, note: str = "", *, reviewed: CallRecord | None = None
    ) -> AsyncIterator[CommittedDecision]:
        """Say that the effect of the call stays, and close the call. Yields and raises as `done`."""
        async for committed in self._close(call_id, self._remark(Why.KEPT, note), KEPT_EXECUTION_ID, reviewed):
            yield committed

    async def _close(
        self, call_id: str, remark: str, execution_id: str, reviewed: CallRecord | None
    ) -> AsyncIterator[CommittedDecision]:
        """Close a call with an OK. The first OK under a compensation key decides what the call's record says.

        1. Send the OK under the live token. It closes the call if the live epoch is newer than the newest late effect.
        2. Otherwise raise an epoch, with the remark that tells compensators to ignore it, and go back to step 1.

        Step 2 never comes without need. So it always begins a new key, and two operators end up in the same epoch,
        where the first wins. If each raised an epoch, the loser's stale OK could be the first under their common key.
        """
        with self._connection.watch(call_id) as watch:
            asked = await self._ask_for_state(watch, call_id)
            state = asked.decision
            if reviewed is not None and _has_changed(reviewed, state):
                closing = await self._describe_closing(asked)
                raise CallChangedError(f"call {call_id!r} has changed since it was listed{closing and f' ({closing})'}")
            needs_epoch = not waits_for_a_person(state) and not await self._is_being_closed(asked)
            changes = _Changes(watch)
            for _ in range(_MAX_REQUESTS):
                if needs_epoch:
                    answer = await self._send_fence(changes, state, Why.KEEPING)
                else:
                    answer = await self._send_ok(changes, state, remark, execution_id)
                if changes.ending is None:
                    await self._require_unsettled(answer)
                yield answer
                if changes.ending is not None:
                    if changes.ending is not answer:
                        yield changes.ending
                    return
                needs_epoch = not needs_epoch and answer.decision.live_epoch == state.live_epoch
                state = answer.decision

    async def _is_being_closed(self, asked: CommittedDecision) -> bool:
        """Whether another operator has raised the live epoch of a reported effect, and has not sent the OK yet."""
        if asked.decision.live_epoch == asked.decision.committed_epoch:
            return False
        step = await find_last_step(self._connection, asked)
        return step is not None and prepares_keeping(step)

    async def _require_unsettled(self, answer: CommittedDecision) -> None:
        """Raise NothingToResolveError if the answer to a fence says that the call is closed. It names the operator."""
        if answer.decision.reason is Reason.ALREADY_COMMITTED:
            raise _nothing_to_resolve(answer.decision, await self._describe_closing(answer))

    async def _describe_closing(self, later: CommittedDecision) -> str:
        """Who has closed the call with an OK. Empty if the call is open, or the log does not tell."""
        if later.decision.status is not Status.COMMITTED or later.decision.unsettled:
            return ""
        with suppress(ClusterError):
            step = await find_last_step(self._connection, later)
            if step is not None and step.outcome is Outcome.OK:
                return describe_closing(step)
        return ""

    def _remark(self, why: str, note: str) -> str:
        """The reason and the signed note, as `new_id` takes them. Raises UsageError if the note is too long."""
        detail = signed_note(self._name, note)
        if len(detail) > DETAIL_CHARACTERS:
            raise UsageError(f"the note is too long: with your name it may have {DETAIL_CHARACTERS} characters")
        return f"{why}\n{detail}"

    async def _ask_for_state(self, watch: Watch, call_id: str) -> CommittedDecision:
        """Ask the processor for the state of the call. Raises NoSuchCallError and NothingToResolveError.

        A call that may have a reported effect passes, because only the answer to a fence says whether it has one.
        """
        event = question(call_id, self._name, self._connection.now_ms())
        asked = await ask(self._connection, watch, event, self._answer_timeout_ms)
        decision = asked.decision
        if decision.status is None:
            raise NoSuchCallError(f"there is no call {call_id!r}: it was never opened, or it is forgotten")
        if not waits_for_a_person(decision) and not _may_have_reported_effect(decision):
            raise _nothing_to_resolve(decision)
        return asked

    async def _send_fence(self, watch: Watch, state: Decision, why: str = "") -> CommittedDecision:
        """Ask as an operator for a new epoch, and return the decision."""
        event = Timeout(
            new_id(why),
            state.call_id,
            state.live_epoch,
            state.incarnation,
            Cause.OPERATOR,
            self._name,
            self._connection.now_ms(),
        )
        return await ask(self._connection, watch, event, self._answer_timeout_ms)

    async def _send_ok(self, watch: Watch, state: Decision, remark: str, execution_id: str) -> CommittedDecision:
        """Answer OK under the live token, in the place of a compensator, and return the decision."""
        assert state.incarnation is not None, "a call that waits for a person has been opened"
        event = Compensation(
            new_id(remark),
            state.call_id,
            state.live_epoch,
            state.incarnation,
            execution_id,
            Outcome.OK,
            None,
            self._name,
            self._connection.now_ms(),
        )
        return await ask(self._connection, watch, event, self._answer_timeout_ms)


class _Changes(Watch):
    """Reads a watch, and remembers the call's newest change. A rejection does not say what has overtaken a request."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self.newest: CommittedDecision | None = None
        self.ending: CommittedDecision | None = None
        """The newest decision that ends an operator's work: it closes the call, or reports another late effect."""

    def __exit__(self, *_: object) -> None:
        """The owner of the watch closes it."""

    async def next(self) -> CommittedDecision:
        """Wait for the next decision about the call."""
        committed = await self._watch.next()
        if state_after(committed.decision) is not None:
            self.newest = committed
            if ends_call(committed.decision) or committed.decision.orphaned_effect:
                self.ending = committed
        return committed


class _Silence:
    """The time since the last answer of a compensator, over all calls."""

    def __init__(self, most_s: float) -> None:
        self._most_s = most_s
        self._heard_s: float | None = None

    def begin(self) -> None:
        """A compensation was dispatched. The time starts with the first one."""
        if self._heard_s is None:
            self._heard_s = asyncio.get_running_loop().time()

    async def next_decision(self, watch: Watch) -> CommittedDecision | None:
        """The next decision about a call, or None if no compensator has answered for too long."""
        clock = asyncio.get_running_loop().time
        while self._heard_s is not None and (left_s := self._heard_s + self._most_s - clock()) > 0:
            try:
                async with timeout(left_s):
                    committed = await watch.next()
            except TimeoutError:
                continue  # another call may have been answered meanwhile
            self._heard_s = clock()
            return committed
        return None


def _waits_since_ms(record: CallRecord) -> int:
    """The time at which the call was closed. For an open call, the begin of its live epoch."""
    if record.closed_at_ms is None:
        return record.live_since_ms
    return record.closed_at_ms


def _may_have_reported_effect(decision: Decision) -> bool:
    """Whether the call has ended without a success. A late success may then have been reported since."""
    return decision.status is Status.COMMITTED and decision.committed_outcome is not Outcome.SUCCESS


def _has_changed(reviewed: CallRecord, state: Decision) -> bool:
    """Whether an open call has had a late answer or a new epoch. A failed retry of its undo changes nothing."""
    if state.incarnation != reviewed.incarnation:
        return True
    return state.live_epoch != reviewed.live_epoch or (state.unsettled and not reviewed.unsettled)


def _nothing_to_resolve(decision: Decision, closing: str = "") -> NothingToResolveError:
    """The error for a call that needs no operator. `closing` says who has closed it, if that is known."""
    if decision.status is not Status.COMMITTED:
        outcome = _OPEN.get(decision.status, "failed")
    elif closing:
        outcome = closing
    elif decision.committed_by is CommittedBy.COMPENSATION:
        outcome = "undone or kept"
    elif decision.committed_outcome is Outcome.SUCCESS:
        outcome = "its tool succeeded"
    else:
        outcome = "failed"
    return NothingToResolveError(
        f"call {decision.call_id!r} has nothing to resolve: it is {decision.status} ({outcome}) and does not need a "
        "person. `epochfence audit timeline` shows its story"
    )


def waits_for_a_person(decision: Decision) -> bool:
    """Whether the call is escalated or unsettled after this decision."""
    return decision.status is Status.ESCALATED or decision.unsettled


def is_what_was_wanted(decision: Decision, *, done: bool) -> bool:
    """Whether the last decision did what the operator asked for.

    With `done` the operator wanted to close the call, and otherwise to have its compensation released again.
    """
    if done:
        return not waits_for_a_person(decision)
    return decision.verdict is Verdict.FENCE and decision.dispatch is not None
