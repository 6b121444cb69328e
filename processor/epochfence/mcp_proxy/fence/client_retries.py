"""Delivers the outcomes of calls with `in_doubt = "finish"`, which keep running after their client stops waiting.

A client times out on `send_email` and sends the same request again. Only one email must go out. `ProxyFence` calls:

1. `supervise` for the original call. A client that keeps waiting gets the response, however late.
2. `record_abandoned` when the client gives up. The call's outcome (a `Delivery`) is now *pending*: owed to the client.
3. `reply_if_repeat` before each new call, to catch a *repeat*: a call identical to a pending one.
4. `add_notices` for each tool result, to append the outcomes that are still pending as text.

A repeat could also be a deliberate second email. It counts as a *retry* only if it comes from the same account with no
other write in between. `RepeatedCall.action` is:

    original   retry              other repeat
    running    WAIT               REJECT once
    succeeded  REPLAY its result  REJECT once
    failed     RUN                RUN
    unknown    both: RUN if the tool is idempotent, otherwise REJECT once
"""

import asyncio
from collections.abc import Iterable
from functools import partial

from epochfence.calls.finishing.client_retries import EffectStatus, RepeatAction, RepeatedCall
from epochfence.calls.finishing.deliveries import DeliveryTracker
from epochfence.calls.finishing.delivery import Delivery
from epochfence.calls.request import CallResult
from epochfence.clients.outcomes import Committed, UnderWay
from epochfence.logger import Logger
from epochfence.mcp_proxy.fence import model_messages, result_notices
from epochfence.mcp_proxy.fence.fenced_call import DECISION_TIMEOUT_S, ReadBody
from epochfence.mcp_proxy.fence.finishing_call import FinishingCall
from epochfence.mcp_proxy.fence.recipients import RecipientTracker, may_be_same_client
from epochfence.mcp_proxy.fence.runtime_mapping import strip_server_name
from epochfence.mcp_proxy.transport.messages import parse_message, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.system.tasks import wait_for_first

log = Logger()

_MAX_NOTICES_PER_RESPONSE = 5


def _is_client_waiting(call: FinishingCall) -> bool:
    return not call.reply.done()


def _was_sent_to_server(call: FinishingCall) -> bool:
    return call.started.done()


class FinishingCoordinator:
    """One per proxy daemon."""

    def __init__(self, read_body: ReadBody) -> None:
        self.deliveries = DeliveryTracker()
        self.recipients = RecipientTracker(self.deliveries)
        self.running: dict[Delivery, FinishingCall] = {}
        self._read_body = read_body

    async def reply_if_repeat(self, call: FinishingCall) -> None:
        """Reply if the call repeats one known to this daemon. A call that gets no reply goes on to run."""
        # Some clients time out without sending a cancellation, so their call is still running and not yet pending.
        abandoned = [other.delivery for other in self.running.values() if other.appears_abandoned(call)]
        await self._reply_from_candidates(call, dict.fromkeys([*self.deliveries.pending.values(), *abandoned]))

    async def _reply_if_remote_repeat(self, call: FinishingCall, record_task: asyncio.Task[None], call_id: str) -> None:
        """Just before sending, check the log for an identical call on another daemon, and reply if there is one."""
        await record_task
        if call.delivery.call_id != call_id:  # it was recorded before the runtime chose its final id
            call.delivery.call_id = call_id
            await self.deliveries.record_request(call.delivery)
        while _is_client_waiting(call) and (other := await self.deliveries.find_running_duplicate(call.delivery)):
            await self._wait_for_original(other, call, timeout_s=None)
        # Reading the log may have added pending calls of other daemons. Those have no client object here.
        without_client = [other for other in self.deliveries.pending.values() if other.client() is None]
        await self._reply_from_candidates(call, without_client)

    async def _reply_from_candidates(self, call: FinishingCall, candidates: Iterable[Delivery]) -> None:
        """Try each candidate that the call may repeat. The sort spreads several repeats over identical originals."""
        identical = (other for other in candidates if other.digest in call.digests)
        originals = [other for other in identical if may_be_same_client(call.session, other)]
        originals.sort(key=lambda other: len(self.running[other].repeats) if other in self.running else 0)
        for original in originals:
            if _is_client_waiting(call):
                await self._handle_repeat(call, original)

    async def _handle_repeat(self, repeat: FinishingCall, original: Delivery) -> None:
        """Bring the original's status up to date, then act as the module's table says."""
        original_call = self.running.get(original)
        # Compare before waiting: a write made during the wait does not come between the two calls.
        comparison = self._compare_with_original(repeat, original)
        if original.status is EffectStatus.RUNNING:
            # Even a repeat that will be rejected waits a while, so that the rejection can state the outcome.
            timeout_s = repeat.tool.max_timeout_s if comparison.action is RepeatAction.WAIT else repeat.settle_s
            await self._wait_for_original(original, repeat, timeout_s)
        else:
            await self.deliveries.watcher.read_outcome(original)  # an operator may have rolled it back
            if original.call_id not in self.deliveries.pending:
                return  # its outcome was delivered to another call in the meantime
        if _is_client_waiting(repeat):
            comparison = comparison._replace(original_status=self._get_status(original))
            self._apply_repeat_action(repeat, original, original_call, comparison)

    def _get_status(self, original: Delivery) -> EffectStatus:
        # A server that has received a cancellation may never respond.
        is_cancelled = original in self.running and self.running[original].is_cancellation_sent
        return EffectStatus.UNKNOWN if is_cancelled else original.status

    def _compare_with_original(self, call: FinishingCall, original: Delivery) -> RepeatedCall:
        return RepeatedCall(
            self._get_status(original),
            is_same_account=call.session.account.owns(original.account_digest),
            has_write_between=call.tool.key is None and self.recipients.has_written_since(call.session, original),
            is_idempotent=call.is_idempotent,
        )

    async def _wait_for_original(self, original: Delivery, repeat: FinishingCall, timeout_s: float | None) -> None:
        # A retry still wants the result, so it registers with the original to defer that call's cancellation.
        original_call = self.running.get(original) if self._compare_with_original(repeat, original).is_retry else None
        with repeat.waiting_as_repeat(original_call):
            await wait_for_first(original.outcome_ready, repeat.reply, timeout_s=timeout_s)

    def _apply_repeat_action(
        self, repeat: FinishingCall, original: Delivery, original_call: FinishingCall | None, comparison: RepeatedCall
    ) -> None:
        """`original_call` is set if the original was running in this daemon."""
        if comparison.action is RepeatAction.REPLAY:
            response = {"result": self._read_body(original.payload)}
            if result_notices.can_append_notices(response):
                is_same_client = original.client() is repeat.session
                notice = model_messages.format_replay_notice(repeat.name, is_same_client=is_same_client)
                response = result_notices.append_notices(response, [notice])
            self._reply_with_outcome(repeat, original, repeat.encode_response(response))
        elif comparison.action is RepeatAction.WAIT:  # it has already waited as long as it may
            repeat.send_reply(model_messages.format_still_running(repeat.name))
        elif comparison.action is RepeatAction.REJECT:
            self._reject_once(repeat, original, comparison)
        elif comparison.action is RepeatAction.RUN:
            if comparison.is_retry and original_call and (refusal := original_call.reusable_refusal):
                # The original failed while this retry waited for it, so the retry gets the same error instead.
                self._reply_with_outcome(repeat, original, repeat.encode_response(refusal.message))
            elif comparison.is_same_account:
                self.deliveries.mark_received(original)  # the repeat runs, so the original needs no notice
        if original_call is not None and not _is_client_waiting(repeat):
            original_call.was_reported_pending = True  # so that even its failure gets a notice

    def _reject_once(self, repeat: FinishingCall, original: Delivery, comparison: RepeatedCall) -> None:
        """Reject this repeat, but let the next one run. The outcome is never revealed to another account."""
        outcome = self._describe_outcome(original, repeat.session) if comparison.is_same_account else None
        rejection = model_messages.format_ambiguous_repeat(repeat.name, original.age_s, outcome)
        # Delivering the outcome ends the pending state, so the next identical call matches nothing.
        if comparison.is_retry:  # rejected only because the outcome is unknown
            message = model_messages.format_repeat_in_doubt(repeat.name, has_key=repeat.tool.key is not None)
            self._reply_with_outcome(repeat, original, message)
        elif comparison.is_same_account and original.status is not EffectStatus.RUNNING:
            self._reply_with_outcome(repeat, original, rejection)
        else:
            # The outcome is still owed to its client, so only exempt this account from matching it again.
            original.rejected_accounts.append(repeat.session.account.environment_digest)
            if original.call_id in self.deliveries.pending:
                self.deliveries.mark_pending(original)  # to store the changed field
            repeat.send_reply(rejection)

    def _reply_with_outcome(self, call: FinishingCall, delivery: Delivery, reply: bytes | str) -> None:
        call.send_reply(reply)
        self.recipients.record_sent(delivery, call.session, call.request["id"])

    async def supervise(self, call: FinishingCall, runtime_task: asyncio.Future[CallResult]) -> None:
        """Wait for `runtime_task`, which runs the call, and reply. Its errors propagate only if nothing was sent."""
        self.recipients.record_write(call.session, call.delivery.digest, self.running)
        self.running[call.delivery] = call
        # A tool's `key` derives the call's id from its arguments, which already deduplicates it across daemons.
        if call.tool.key is None:
            record_task = asyncio.create_task(self.deliveries.record_request(call.delivery))
            call.before_sending = partial(self._reply_if_remote_repeat, call, record_task)
        try:
            await wait_for_first(runtime_task, call.started)
            if not _was_sent_to_server(call):
                call.send_reply(call.build_reply(runtime_task.result(), self._read_body))
                return
            await wait_for_first(call.server_wait_done, timeout_s=call.tool.max_timeout_s)
            if not call.server_wait_done.done():
                self._reply_still_running(call)
                await wait_for_first(call.server_wait_done)
            call_result = await _wait_for_decision(call, runtime_task)
            reply = self._record_outcome(call, call_result)
            self._deliver_outcome(call, reply, is_decided=call_result is not None)
        finally:
            del self.running[call.delivery]
            if not _was_sent_to_server(call):
                call.delivery.set_outcome(EffectStatus.FAILED)

    def _reply_still_running(self, call: FinishingCall) -> None:
        if _is_client_waiting(call):
            call.was_reported_pending = True
            call.send_reply(model_messages.format_still_running(call.name))
            self.record_abandoned(call)

    def record_abandoned(self, call: FinishingCall) -> None:
        # A client with an MCP task handle polls the server for the result itself.
        if _was_sent_to_server(call) and call.delivery in self.running and not call.has_task_handle:
            self.deliveries.mark_pending(call.delivery)

    def _record_outcome(self, call: FinishingCall, call_result: CallResult | None) -> bytes | str:
        """Set the delivery's outcome, and return the matching reply.

        It comes from the log, the server's response, or the tool's *lookup*, which asks the backend for the effect.
        """
        delivery = call.delivery
        logged_outcome = None if call_result is None else call_result.outcome
        reply: bytes | str = model_messages.format_undecided(call.name)
        if call_result is not None:
            reply = call.build_reply(call_result, self._read_body)
        if isinstance(logged_outcome, Committed):
            delivery.set_outcome(EffectStatus.SUCCEEDED, logged_outcome.payload)
        elif call.proven_status is not None:  # the server's response is conclusive, whatever the log decides
            delivery.set_outcome(call.proven_status, call.payload)
            reply = call.encode_server_response()
        elif call.runtime_call is not None and call.runtime_call.advice_inputs.lookup_found_nothing:
            delivery.set_outcome(EffectStatus.FAILED)
        elif isinstance(logged_outcome, UnderWay):
            # The lookup is still checking whether the call took effect.
            self._reply_still_running(call)
        else:
            delivery.set_outcome(EffectStatus.UNKNOWN)
        return reply

    def _deliver_outcome(self, call: FinishingCall, reply: bytes | str, *, is_decided: bool) -> None:
        delivery = call.delivery
        is_being_undone = delivery.status is EffectStatus.UNKNOWN and is_decided and call.can_be_undone
        if not is_being_undone:
            self.deliveries.watcher.watch(delivery)  # in the background, until its outcome is known
        if _is_client_waiting(call):
            self._send_final_reply(call, reply)
        else:
            self._queue_or_drop_notice(call, is_being_undone=is_being_undone)

    def _send_final_reply(self, call: FinishingCall, reply: bytes | str) -> None:
        delivery = call.delivery
        if delivery.status is EffectStatus.UNKNOWN and call.has_ambiguous_error:
            # Forward the server's error. An "in doubt" notice is appended to it, or to a later result.
            self.deliveries.mark_pending(delivery)
            call.send_reply(call.encode_server_response())
        elif delivery.status is EffectStatus.FAILED:
            call.send_reply(reply)  # not tracked: if this reply is lost, a repeat can safely run
        else:
            self._reply_with_outcome(call, delivery, reply)

    def _queue_or_drop_notice(self, call: FinishingCall, *, is_being_undone: bool) -> None:
        """A model that got no result assumes that nothing happened. It needs no notice if that is right."""
        delivery = call.delivery
        failed_as_assumed = delivery.status is EffectStatus.FAILED and not call.was_reported_pending
        if is_being_undone or failed_as_assumed:
            self.deliveries.mark_received(delivery)
        elif delivery.status is not EffectStatus.UNKNOWN and delivery.call_id not in self.deliveries.pending:
            self.record_abandoned(call)

    def add_notices(self, session: Session, request_id: object, line: bytes) -> bytes:
        """Return a tool's response line with notices about the pending calls that have finished."""
        pending = self.deliveries.pending.values()
        if not pending or not session.has_client or not session.presence.is_reading(request_id):
            return line
        due_deliveries = [other for other in pending if self.recipients.is_notice_due(session, other)]
        response = parse_message(line) if due_deliveries else None
        if response is None or not result_notices.can_append_notices(response):
            return line
        notices = []
        for delivery in due_deliveries[:_MAX_NOTICES_PER_RESPONSE]:
            arguments = self._read_body(delivery.arguments).get("arguments")
            outcome = self._describe_outcome(delivery, session)
            notices.append(model_messages.format_outcome_notice(strip_server_name(delivery.tool), arguments, outcome))
            self.recipients.record_sent(delivery, session, request_id, as_notice=True)
        return to_line(result_notices.append_notices(response, notices))

    def _describe_outcome(self, delivery: Delivery, session: Session) -> str:
        if delivery.status is EffectStatus.SUCCEEDED:
            return model_messages.format_success_outcome(self._read_body(delivery.payload))
        if delivery.status is EffectStatus.FAILED:
            return model_messages.format_failure_outcome(delivery.payload)
        if delivery.status is EffectStatus.RUNNING:
            return model_messages.RUNNING_OUTCOME
        listed_tool = session.tools.get(strip_server_name(delivery.tool))
        is_idempotent = listed_tool is not None and listed_tool.is_idempotent
        return model_messages.format_in_doubt_outcome(is_idempotent=is_idempotent)


async def _wait_for_decision(call: FinishingCall, runtime_task: asyncio.Future[CallResult]) -> CallResult | None:
    """Return the log's decision once the tool has finished, or None if none arrives. Waits briefly for a lookup."""
    needs_lookup = call.tool.lookup is not None and not (call.has_succeeded or call.had_no_effect)
    if needs_lookup and call.runtime_call is not None:
        await wait_for_first(runtime_task, timeout_s=max(call.settle_s, DECISION_TIMEOUT_S))
        call.runtime_call.stop_waiting()
    await wait_for_first(runtime_task, timeout_s=DECISION_TIMEOUT_S)
    if not runtime_task.done() or runtime_task.cancelled():
        return None
    if (error := runtime_task.exception()) is not None:
        log.warning("a call was not decided", kind=type(error).__name__)
        return None
    return runtime_task.result()
