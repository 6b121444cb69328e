"""Delivers the outcomes of calls with `in_doubt = "finish"`, which keep running after their client stops waiting.

1. A client that is still waiting gets the server's response, however late.
2. Otherwise the outcome (a `Delivery`) is *pending*, and is appended as a notice to the client's next tool result.
3. A call identical to a pending one is a *repeat*. `RepeatedCall.action` decides whether it gets the original's result,
   waits, is rejected, or runs. A *retry* is a repeat from the same account with no other write in between.

Some clients time out without sending a cancellation. A call therefore also counts as a repeat if an identical running
call lost its connection, or came from the same client at least a second earlier. Identical calls in one model message
arrive closer together, and both run.
"""

import asyncio
from collections.abc import Iterable
from functools import partial

from epochfence.calls import Ended
from epochfence.calls.finishing.client_retries import EffectStatus, RepeatAction, RepeatedCall
from epochfence.calls.finishing.deliveries import Delivery, DeliveryTracker
from epochfence.clients.outcomes import Committed, UnderWay
from epochfence.logger import Log
from epochfence.mcp_proxy.fence import model_messages, result_notes
from epochfence.mcp_proxy.fence.fenced_call import DECISION_S, ReadBody
from epochfence.mcp_proxy.fence.finishing_call import FinishingCall
from epochfence.mcp_proxy.fence.recipients import Recipients, may_repeat
from epochfence.mcp_proxy.transport.messages import message_in, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.system.tasks import first_of

log = Log()

_NOTES_IN_AN_ANSWER = 5


class Finishing:
    """Tracks one daemon's finishing calls, and replies to their clients."""

    def __init__(self, read_body: ReadBody) -> None:
        self.deliveries = DeliveryTracker()
        self.recipients = Recipients(self.deliveries)
        self.running: dict[Delivery, FinishingCall] = {}
        self._read_body = read_body

    async def answer_if_repeat(self, call: FinishingCall) -> None:
        """Reply if the call repeats one known to this daemon. If it should run, `call.reply` stays unresolved."""
        given_up = [other.delivery for other in self.running.values() if other.seems_given_up_for(call)]
        await self._answer_from(call, dict.fromkeys([*self.deliveries.pending.values(), *given_up]))

    async def _ask_other_daemons(self, call: FinishingCall, recording: "asyncio.Task[None]", call_id: str) -> None:
        """Just before sending, check the log for an identical call on another daemon, and reply if there is one."""
        await recording
        if call.delivery.call_id != call_id:
            call.delivery.call_id = call_id
            await self.deliveries.record_request(call.delivery)
        while not call.reply.done() and (other := await self.deliveries.find_running_duplicate(call.delivery)):
            await self._wait_for(other, call, None)
        await self._answer_from(call, [other for other in self.deliveries.pending.values() if other.client() is None])

    async def _answer_from(self, call: FinishingCall, candidates: Iterable[Delivery]) -> None:
        """Match the call against identical candidates, starting with those that have the fewest waiting repeats."""
        equal = [other for other in candidates if other.digest in call.digests and may_repeat(call.session, other)]
        equal.sort(key=lambda other: len(self.running[other].repeats) if other in self.running else 0)
        for earlier in equal:
            if call.reply.done():
                return
            first = self.running.get(earlier)
            # Compare before waiting: a write made during the wait does not come between the two calls.
            facts = self._facts(call, earlier)
            if earlier.status is EffectStatus.RUNNING:
                is_wanted = facts.action is RepeatAction.WAIT
                await self._wait_for(earlier, call, call.tool.max_timeout_s if is_wanted else call.settle_s)
            else:
                await self.deliveries.read_outcome(earlier)  # an operator may have rolled it back
                if earlier.call_id not in self.deliveries.pending:
                    # Its outcome was delivered to another call in the meantime.
                    continue
            if not call.reply.done():
                self._answer_repeat(
                    call, earlier, first, facts._replace(original_status=self._facts(call, earlier).original_status)
                )

    def _facts(self, call: FinishingCall, earlier: Delivery) -> RepeatedCall:
        # A server that has received a cancellation may never respond.
        is_stopped = earlier in self.running and self.running[earlier].is_cancellation_sent
        listed = call.session.tools.get(call.name)
        return RepeatedCall(
            EffectStatus.UNKNOWN if is_stopped else earlier.status,
            is_same_account=call.session.account.owns(earlier.environment),
            has_write_between=call.tool.key is None and self.recipients.has_written_since(call.session, earlier),
            is_idempotent=listed is not None and listed.is_idempotent,
        )

    async def _wait_for(self, earlier: Delivery, repeat: FinishingCall, longest_s: float | None) -> None:
        """Wait until the original finishes or the repeat's client stops waiting."""
        # Only a retry defers the original's cancellation.
        first = self.running.get(earlier) if self._facts(repeat, earlier).is_retry else None
        with repeat.repeating(first):
            await first_of(earlier.outcome_ready, repeat.reply, timeout_s=longest_s)

    def _answer_repeat(
        self, repeat: FinishingCall, earlier: Delivery, first: FinishingCall | None, facts: RepeatedCall
    ) -> None:
        """Carry out `comparison.action`. `original_call` is set if the original was running in this daemon."""
        if facts.action is RepeatAction.REPLAY:
            answer = {"result": self._read_body(earlier.payload)}
            if result_notes.can_take_notes(answer):
                note = model_messages.repeated_answer_note(
                    repeat.name, is_of_this_client=earlier.client() is repeat.session
                )
                answer = result_notes.with_notes(answer, [note])
            self._tell(repeat, earlier, repeat.line_for(answer))
        elif facts.action is RepeatAction.WAIT:
            repeat.tell(model_messages.under_way(repeat.name))
        elif facts.action is RepeatAction.REJECT:
            self._refuse_once(repeat, earlier, facts)
        elif facts.is_retry and first and first.answer and first.had_no_effect and not first.is_cancellation_sent:
            # The original failed while this retry was waiting for it, so the retry gets the same error.
            self._tell(repeat, earlier, repeat.line_for(first.answer.message))
        elif facts.is_same_account:
            self.deliveries.mark_received(earlier)
        if first is not None and repeat.reply.done():
            first.is_told_to_wait = True

    def _refuse_once(self, repeat: FinishingCall, earlier: Delivery, facts: RepeatedCall) -> None:
        """Reject this repeat, but let the next one run. The outcome is never revealed to another account."""
        outcome = self._outcome_of(earlier, repeat.session) if facts.is_same_account else None
        refusal = model_messages.not_a_retry(repeat.name, earlier.age_s, outcome)
        if facts.is_retry:
            self._tell(repeat, earlier, model_messages.not_repeated(repeat.name, has_key=repeat.tool.key is not None))
        elif facts.is_same_account and earlier.status is not EffectStatus.RUNNING:
            self._tell(repeat, earlier, refusal)
        else:
            earlier.refused_for.append(repeat.session.account.environment)
            if earlier.call_id in self.deliveries.pending:
                self.deliveries.mark_pending(earlier)
            repeat.tell(refusal)

    def _tell(self, call: FinishingCall, delivery: Delivery, reply: bytes | str) -> None:
        call.tell(reply)
        self.recipients.note_sent(delivery, call.session, call.request["id"])

    async def follow(self, call: FinishingCall, core: "asyncio.Future[Ended]") -> None:
        """Wait for a new call, and reply to its client. Runtime errors propagate only if the tool has not started."""
        self.recipients.note_write(call.session, call.delivery.digest, self.running)
        self.running[call.delivery] = call
        # Calls with a key are already deduplicated across daemons.
        if call.tool.key is None:
            recording = asyncio.create_task(self.deliveries.record_request(call.delivery))
            call.before_sending = partial(self._ask_other_daemons, call, recording)
        try:
            await first_of(core, call.started)
            if not call.started.done():
                call.tell(call.reply_for(core.result(), self._read_body))
                return
            await first_of(call.waiting_ended, timeout_s=call.tool.max_timeout_s)
            if not call.waiting_ended.done():
                self._say_under_way(call)
                await first_of(call.waiting_ended)
            self._conclude(call, await _decision(call, core))
        finally:
            del self.running[call.delivery]
            if not call.started.done():
                call.delivery.set_outcome(EffectStatus.FAILED)

    def _say_under_way(self, call: FinishingCall) -> None:
        if not call.reply.done():
            call.is_told_to_wait = True
            call.tell(model_messages.under_way(call.name))
            self.note_left(call)

    def note_left(self, call: FinishingCall) -> None:
        """Record that the client stopped waiting without a result. From now on, an identical call is a repeat."""
        if call.started.done() and call.delivery in self.running and not call.has_task_handle:
            self.deliveries.mark_pending(call.delivery)

    def _conclude(self, call: FinishingCall, ended: Ended | None) -> None:
        """Set the outcome, and reply if the client is still waiting. `call_result` is None without a log decision."""
        delivery = call.delivery
        outcome = None if ended is None else ended.outcome
        reply = model_messages.not_recorded(call.name) if ended is None else call.reply_for(ended, self._read_body)
        if isinstance(outcome, Committed):
            delivery.set_outcome(EffectStatus.SUCCEEDED, outcome.payload)
        elif call.evident_fate is not None:
            delivery.set_outcome(call.evident_fate, call.payload)
            reply = call.servers_line()
        elif call.in_core is not None and call.in_core.advice_inputs.lookup_found_nothing:
            delivery.set_outcome(EffectStatus.FAILED)
        elif isinstance(outcome, UnderWay):
            # The lookup is still checking whether the call took effect.
            self._say_under_way(call)
        else:
            delivery.set_outcome(EffectStatus.UNKNOWN)
        is_being_undone = delivery.status is EffectStatus.UNKNOWN and ended is not None and call.can_be_undone
        if not is_being_undone:
            self.deliveries.watch(delivery)

        if call.reply.done():
            if is_being_undone or (delivery.status is EffectStatus.FAILED and not call.is_told_to_wait):
                # No notice is needed: the model correctly assumes that the call had no effect.
                self.deliveries.mark_received(delivery)
            elif delivery.status is not EffectStatus.UNKNOWN and delivery.call_id not in self.deliveries.pending:
                self.note_left(call)
        elif delivery.status is EffectStatus.UNKNOWN and call.has_only_a_doubtful_error:
            # Forward the server's error. An "in doubt" notice is appended to it, or to a later result.
            self.deliveries.mark_pending(delivery)
            call.tell(call.servers_line())
        elif delivery.status is EffectStatus.FAILED:
            call.tell(reply)
        else:
            self._tell(call, delivery, reply)

    def add_notes(self, session: Session, request_id: object, line: bytes) -> bytes:
        """Return a tool's response line with notices about the pending calls that have finished."""
        pending = self.deliveries.pending.values()
        if not pending or not session.has_client or not session.presence.reads(request_id):
            return line
        ended = [other for other in pending if self.recipients.is_note_due(session, other)]
        answer = message_in(line) if ended else None
        if answer is None or not result_notes.can_take_notes(answer):
            return line
        notes = []
        for delivery in ended[:_NOTES_IN_AN_ANSWER]:
            arguments = self._read_body(delivery.arguments).get("arguments")
            notes.append(
                model_messages.note(delivery.tool.partition("/")[2], arguments, self._outcome_of(delivery, session))
            )
            self.recipients.note_sent(delivery, session, request_id, as_note=True)
        return to_line(result_notes.with_notes(answer, notes))

    def _outcome_of(self, delivery: Delivery, session: Session) -> str:
        if delivery.status is EffectStatus.SUCCEEDED:
            return model_messages.has_succeeded(self._read_body(delivery.payload))
        if delivery.status is EffectStatus.FAILED:
            return model_messages.has_failed(delivery.payload)
        if delivery.status is EffectStatus.RUNNING:
            return model_messages.IS_RUNNING
        listed = session.tools.get(delivery.tool.partition("/")[2])
        return model_messages.is_in_doubt(is_idempotent=listed is not None and listed.is_idempotent)


async def _decision(call: FinishingCall, core: "asyncio.Future[Ended]") -> Ended | None:
    """Return the log's decision once the tool has finished, or None if none arrives. Waits briefly for a lookup."""
    if call.tool.lookup is not None and call.in_core is not None and not (call.has_succeeded or call.had_no_effect):
        await first_of(core, timeout_s=max(call.settle_s, DECISION_S))
        call.in_core.stop_waiting()
    await first_of(core, timeout_s=DECISION_S)
    if not core.done() or core.cancelled():
        return None
    if (error := core.exception()) is not None:
        log.warning("a call was not decided", kind=type(error).__name__)
        return None
    return core.result()
