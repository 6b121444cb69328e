"""Sees an MCP tool call through to its outcome, even if its client stops waiting (`in_doubt = "finish"`).

If `send_email` is slow and the client keeps waiting, it gets the server's response as the reply. If the client times
out, the email still goes out, and the outcome (`call.delivery`) is *undelivered*: owed to the client. The proxy later
sends an undelivered outcome in reply to a retry, or as a *notice* appended to another tool's result.

The call runtime logs and sends the request, in `runtime_task`. That task returns the log's decision, which
`_resolve_outcome` combines with the server's response into `delivery.status`: SUCCEEDED, FAILED or UNKNOWN.
"""

import asyncio
from functools import partial

from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.deliveries import DeliveryTracker, TrackedOutcome
from epochfence.calls.request import CallResult
from epochfence.clients.outcomes import Committed, UnderWay
from epochfence.logger import Logger
from epochfence.mcp_proxy.fence import model_messages
from epochfence.mcp_proxy.fence.call_replies import build_reply
from epochfence.mcp_proxy.fence.client_retries import RepeatHandler
from epochfence.mcp_proxy.fence.fenced_call import DECISION_TIMEOUT_S, ReadBody
from epochfence.mcp_proxy.fence.finishing_call import RunToCompletionCall
from epochfence.mcp_proxy.fence.recipients import RecipientTracker, WriteHistory
from epochfence.mcp_proxy.transport.session import Session
from epochfence.system.tasks import wait_for_first

log = Logger()


class CallSupervisor:
    def __init__(self, deliveries: DeliveryTracker, recipients: RecipientTracker, read_body: ReadBody) -> None:
        self._deliveries = deliveries  # the undelivered outcomes, shared with other daemons through the log
        self._recipients = recipients  # makes an outcome undelivered again if the client drops the reply
        self._writes = WriteHistory(deliveries)  # tells whether another write came between two identical calls
        self._running: dict[TrackedOutcome, RunToCompletionCall] = {}  # the calls running in this daemon
        self._read_body = read_body
        self.repeat_handler = RepeatHandler(deliveries, recipients, self._writes, self._running, read_body)

    @property
    def has_repeatable_calls(self) -> bool:
        return bool(self._running or self._deliveries.undelivered)

    def record_write(self, session: Session, digest: str) -> None:
        self._writes.record_write(session, digest, self._running)

    async def supervise(self, call: RunToCompletionCall, runtime_task: asyncio.Future[CallResult]) -> None:
        """Wait for `runtime_task`, which runs the call, and reply. Its errors propagate only if nothing was sent."""
        self.record_write(call.session, call.delivery.digest)
        self._running[call.delivery] = call
        if call.tool_config.key is None:  # a deduplication key already prevents duplicates across daemons
            announcement = asyncio.create_task(self._deliveries.record_request(call.delivery))
            call.before_sending = partial(self._check_other_daemons, call, announcement)
        try:
            await wait_for_first(runtime_task, call.server_wait_started)
            if (
                not call.server_wait_started.done()
            ):  # decided without running, for example as a duplicate of a logged call
                call.send_reply(build_reply(call, runtime_task.result(), self._read_body))
                return
            await wait_for_first(call.response_wait_ended, timeout_s=call.tool_config.max_timeout_s)
            if not call.response_wait_ended.done():  # the server has yet to respond
                self._reply_still_running(call)
                await wait_for_first(call.response_wait_ended)
            call_result = await _wait_for_decision(call, runtime_task)
            reply = self._resolve_outcome(call, call_result)
            self._deliver_outcome(call, reply, is_decided=call_result is not None)
        finally:
            del self._running[call.delivery]
            if not call.server_wait_started.done():
                call.delivery.set_outcome(EffectStatus.FAILED)

    async def _check_other_daemons(
        self, call: RunToCompletionCall, announcement: asyncio.Task[None], call_id: str
    ) -> None:
        """Once the request is in the log for other daemons to find, look for an identical one of theirs."""
        await announcement
        if call.delivery.call_id != call_id:  # it was announced before the runtime chose its final id
            call.delivery.call_id = call_id
            await self._deliveries.record_request(call.delivery)
        await self.repeat_handler.reply_if_remote_repeat(call)

    def _reply_still_running(self, call: RunToCompletionCall) -> None:
        if call.is_client_waiting:
            call.was_reported_running = True
            call.send_reply(model_messages.format_still_running(call.name))
            self.record_abandoned(call)

    def record_abandoned(self, call: RunToCompletionCall) -> None:
        """Make the outcome undelivered, because the client no longer waits for the reply."""
        # A client with an MCP task handle polls the server for the result itself.
        if call.server_wait_started.done() and call.delivery in self._running and not call.has_task_handle:
            self._deliveries.mark_undelivered(call.delivery)

    def _resolve_outcome(self, call: RunToCompletionCall, call_result: CallResult | None) -> bytes | str:
        """Set the delivery's outcome, and return the matching reply. If there is none yet, send "still running".

        The sources are the log, the server's response, and the tool's *lookup*, which asks the backend for the effect.
        """
        delivery = call.delivery
        decision = None if call_result is None else call_result.outcome
        reply: bytes | str = model_messages.format_undecided(call.name)
        if call_result is not None:
            reply = build_reply(call, call_result, self._read_body)
        if isinstance(decision, Committed):  # the log accepted a success
            delivery.set_outcome(EffectStatus.SUCCEEDED, decision.payload)
        elif call.proven_status is not None:  # the server's response is conclusive, whatever the log decides
            delivery.set_outcome(call.proven_status, call.payload)
            reply = call.encode_server_response()
        elif call.runtime_call is not None and call.runtime_call.advice_inputs.lookup_found_nothing:
            delivery.set_outcome(EffectStatus.FAILED)
        elif isinstance(decision, UnderWay):  # the lookup is still running
            self._reply_still_running(call)
        else:
            delivery.set_outcome(EffectStatus.UNKNOWN)
        return reply

    def _deliver_outcome(self, call: RunToCompletionCall, reply: bytes | str, *, is_decided: bool) -> None:
        delivery = call.delivery
        is_being_undone = delivery.status is EffectStatus.UNKNOWN and is_decided and call.can_be_undone
        if not is_being_undone:
            self._deliveries.watcher.watch(delivery)  # in the background, until its outcome is known
        if call.is_client_waiting:
            self._send_final_reply(call, reply)
        else:
            self._queue_or_drop_notice(call, is_being_undone=is_being_undone)

    def _send_final_reply(self, call: RunToCompletionCall, reply: bytes | str) -> None:
        delivery = call.delivery
        if delivery.status is EffectStatus.UNKNOWN and _has_ambiguous_error(call):
            # Forward the server's error. An "in doubt" notice is appended to it, or to a later result.
            self._deliveries.mark_undelivered(delivery)
            call.send_reply(call.encode_server_response())
        elif delivery.status is EffectStatus.FAILED:
            call.send_reply(reply)  # not tracked: if this reply is lost, a retry can safely run
        else:
            call.send_reply(reply)
            self._recipients.record_sent(delivery, call.session, call.request["id"])

    def _queue_or_drop_notice(self, call: RunToCompletionCall, *, is_being_undone: bool) -> None:
        """A model that got no result assumes that nothing happened. It needs no notice if that is right."""
        delivery = call.delivery
        failed_as_assumed = delivery.status is EffectStatus.FAILED and not call.was_reported_running
        if is_being_undone or failed_as_assumed:
            self._deliveries.mark_received(delivery)  # the model already believes the right thing
        elif delivery.status is not EffectStatus.UNKNOWN and delivery.call_id not in self._deliveries.undelivered:
            self.record_abandoned(call)  # an UNKNOWN outcome is left to the watcher, which may yet resolve it


async def _wait_for_decision(call: RunToCompletionCall, runtime_task: asyncio.Future[CallResult]) -> CallResult | None:
    """Return the log's decision once the tool has finished, or None if none arrives. Waits briefly for a lookup."""
    needs_lookup = call.tool_config.lookup is not None and not (call.has_succeeded or call.had_no_effect)
    if needs_lookup and call.runtime_call is not None:
        # A lost request may take effect for another `settle_s`, so the lookup can need that long.
        await wait_for_first(runtime_task, timeout_s=max(call.settle_s, DECISION_TIMEOUT_S))
        call.runtime_call.stop_waiting()  # makes `runtime_task` return, with UnderWay if the lookup is still running
    await wait_for_first(runtime_task, timeout_s=DECISION_TIMEOUT_S)
    if not runtime_task.done() or runtime_task.cancelled():
        return None
    if (error := runtime_task.exception()) is not None:
        log.warning("a call was not decided", kind=type(error).__name__)
        return None
    return runtime_task.result()


def _has_ambiguous_error(call: RunToCompletionCall) -> bool:
    """Whether the server returned an error that leaves the effect in doubt, and no undo will follow."""
    if call.response is None or call.response.is_lost or call.tool_config.has_undo:
        return False
    return not call.has_succeeded and not call.had_no_effect
