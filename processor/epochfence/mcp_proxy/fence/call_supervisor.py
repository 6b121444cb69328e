"""Sees an MCP tool call through to its outcome, even if its client stops waiting (`in_doubt = "finish"`).

A client calls `send_email`, which is slow. The call runtime logs the call and runs `call.execute`, while `supervise`:

1. Waits for the request to be sent. Just before that, `call.execute` calls back `_reply_if_duplicate_elsewhere`. If
   that replies with the result of the same email from another proxy daemon, nothing is sent, and the steps end here.
   A tool with a deduplication key skips that check.
2. Waits for the server's response. If `max_timeout_s` is set and passes, it replies "still running", and waits on.
3. Waits for the log's decision, which says whether the call counts as a success.
4. Combines the two into `call.outcome.status`: SUCCEEDED, FAILED or UNKNOWN.
5. Replies, if `call.needs_reply`. That turns false when the client cancels, and with the first `send_reply`, even one
   that says "still running". After a cancellation or "still running", the outcome is marked undelivered. The proxy
   later sends it in reply to a duplicate of the call, or as a notice appended to another tool's result.

If the status stays UNKNOWN, the runtime's last resort is the tool's undo, if one is configured.
"""

import asyncio
from functools import partial

from epochfence.calls.finishing.duplicate_rules import EffectStatus
from epochfence.calls.request import CallResult
from epochfence.clients.outcomes import Committed, UnderWay
from epochfence.logger import Logger
from epochfence.mcp_proxy.deliveries.tracked_outcome import TrackedOutcome
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from epochfence.mcp_proxy.fence import model_messages, result_notices
from epochfence.mcp_proxy.fence.call_replies import build_reply, encode_plain_error, list_missing_declarations
from epochfence.mcp_proxy.fence.client_retries import DuplicateHandler
from epochfence.mcp_proxy.fence.fenced_call import DECISION_TIMEOUT_S, ReadBody
from epochfence.mcp_proxy.fence.finishing_call import RunToCompletionCall
from epochfence.mcp_proxy.fence.recipients import ReplyTracker, WriteHistory
from epochfence.mcp_proxy.transport.messages import get_object
from epochfence.mcp_proxy.transport.session import Session
from epochfence.system.tasks import wait_for_first

log = Logger()


class CallSupervisor:
    def __init__(self, deliveries: DeliveryTracker, reply_tracker: ReplyTracker, read_body: ReadBody) -> None:
        self._deliveries = deliveries
        self._reply_tracker = reply_tracker
        self._writes = WriteHistory(deliveries)
        self._running: dict[TrackedOutcome, RunToCompletionCall] = {}  # the calls running in this daemon
        self._read_body = read_body
        self.duplicate_handler = DuplicateHandler(deliveries, reply_tracker, self._writes, self._running, read_body)

    @property
    def has_running_or_undelivered_calls(self) -> bool:
        return bool(self._running or self._deliveries.undelivered)

    def record_write(self, session: Session, request_digest: str = "") -> None:
        """In create, delete, create, the delete shows that the last call is no retry. No call has an empty digest."""
        self._writes.record_write(session, request_digest, self._running)

    async def supervise(self, call: RunToCompletionCall, runtime_task: asyncio.Future[CallResult]) -> None:
        """Wait for `runtime_task`, which runs the call, and reply. Its errors propagate only if nothing was sent."""
        self.record_write(call.session, call.outcome.digest)
        self._running[call.outcome] = call
        if call.tool_config.key is None:  # a deduplication key already prevents duplicates across daemons
            announcement = asyncio.create_task(self._deliveries.record_request(call.outcome))
            call.reply_if_duplicate_of_remote_call = partial(self._reply_if_duplicate_elsewhere, call, announcement)
        try:
            await wait_for_first(runtime_task, call.sending_started)
            if not call.sending_started.done():
                # For example, its deduplication key already has a result. After a reply in step 1, this sends nothing.
                call.send_reply(build_reply(call, runtime_task.result(), self._read_body))
                return
            await _wait_for_server(call)
            if not call.server_wait_ended.done():
                self._reply_still_running(call)
                await wait_for_first(call.server_wait_ended)
            call_result = await _wait_for_decision(call, runtime_task)
            reply = self._resolve_outcome(call, call_result)
            self._deliver_outcome(call, reply, is_decided=call_result is not None)
        finally:
            del self._running[call.outcome]
            if not call.sending_started.done():
                call.outcome.set_outcome(EffectStatus.FAILED)

    async def _reply_if_duplicate_elsewhere(
        self, call: RunToCompletionCall, announcement: asyncio.Task[None], call_id: str
    ) -> None:
        """Once the request is in the log for other daemons to find, look for a duplicate among theirs."""
        await announcement
        if call.outcome.call_id != call_id:  # it was announced before the runtime chose its final id
            call.outcome.call_id = call_id
            await self._deliveries.record_request(call.outcome)
        await self.duplicate_handler.reply_if_remote_duplicate(call)

    def _reply_still_running(self, call: RunToCompletionCall) -> None:
        if call.needs_reply:
            call.was_reported_running = True
            call.send_reply(model_messages.format_still_running(call.name))
            self.record_abandoned(call)

    def record_abandoned(self, call: RunToCompletionCall) -> None:
        """Mark the outcome undelivered, unless the client got an MCP task handle and will poll the server for it."""
        if call.sending_started.done() and call.outcome in self._running and not call.client_polls_for_result:
            self._deliveries.mark_undelivered(call.outcome)

    def _resolve_outcome(self, call: RunToCompletionCall, call_result: CallResult | None) -> bytes | str:
        """Set the outcome from the best evidence, and return the matching reply.

        If the response is inconclusive, the runtime may ask the backend for the effect, with the configured `lookup`
        tool. While that lookup is under way, the outcome stays RUNNING, and the client is told so here.
        """
        outcome = call.outcome
        decision = None if call_result is None else call_result.outcome
        reply: bytes | str = model_messages.format_undecided(call.name)
        if call_result is not None:
            reply = build_reply(call, call_result, self._read_body)
        if isinstance(decision, Committed):  # the log accepted a success
            outcome.set_outcome(EffectStatus.SUCCEEDED, decision.payload)
        elif call.status_proven_by_response is not None:  # no effect, or a success that no undo can reverse
            outcome.set_outcome(call.status_proven_by_response, call.encoded_result)
            reply = call.encode_server_response()
        elif call.runtime_call is not None and call.runtime_call.advice_inputs.lookup_found_nothing:
            outcome.set_outcome(EffectStatus.FAILED)
        elif isinstance(decision, UnderWay):
            self._reply_still_running(call)
        else:
            outcome.plain_error = call.plain_error
            outcome.set_outcome(EffectStatus.UNKNOWN)
        return reply

    def _deliver_outcome(self, call: RunToCompletionCall, reply: bytes | str, *, is_decided: bool) -> None:
        outcome = call.outcome
        # Beyond `has_undo`, `can_be_undone` requires that the undo is safe for these arguments and has its inputs.
        is_being_undone = outcome.status is EffectStatus.UNKNOWN and is_decided and call.can_be_undone
        if not is_being_undone:
            self._deliveries.watcher.watch(outcome)  # follows the log if RUNNING or UNKNOWN, else does nothing
        if call.needs_reply:
            self._send_final_reply(call, reply)
        else:
            self._queue_or_drop_notice(call, is_being_undone=is_being_undone)

    def _send_final_reply(self, call: RunToCompletionCall, reply: bytes | str) -> None:
        outcome = call.outcome
        if call.plain_error is not None:
            self._reply_tracker.record_plain_error(outcome, call)
            call.send_reply(encode_plain_error(call))
        elif outcome.status is EffectStatus.UNKNOWN and _has_ambiguous_error(call):
            self._deliveries.mark_undelivered(outcome)
            call.send_reply(_encode_ambiguous_error(call))
        elif outcome.status is EffectStatus.UNKNOWN and call.response is None and not call.can_be_undone:
            # The session ends with its server, and a client that reconnects may retry without asking its model.
            self._deliveries.mark_undelivered(outcome)
            call.send_reply(reply)
        elif outcome.status is EffectStatus.FAILED:
            call.send_reply(reply)  # not tracked: if this reply is lost, a retry can safely run
        else:
            call.send_reply(reply)
            self._reply_tracker.record_sent(outcome, call.session, call.request["id"])

    def _queue_or_drop_notice(self, call: RunToCompletionCall, *, is_being_undone: bool) -> None:
        """A model that got no result assumes that nothing happened. It needs no notice if that is right."""
        outcome = call.outcome
        failed_as_assumed = outcome.status is EffectStatus.FAILED and not call.was_reported_running
        if is_being_undone or failed_as_assumed:
            self._deliveries.mark_delivered(outcome)  # nothing is sent, but nothing is owed any longer
        elif outcome.status is not EffectStatus.UNKNOWN and outcome.call_id not in self._deliveries.undelivered:
            self.record_abandoned(call)  # an UNKNOWN outcome is left to the watcher, which may yet resolve it


async def _wait_for_server(call: RunToCompletionCall) -> None:
    """Wait until the tool has finished, or until one round has taken `max_timeout_s`."""
    request = None
    while not call.server_wait_ended.done() and (call.request is not request or call.paused_at is not None):
        request = call.request
        await wait_for_first(call.server_wait_ended, timeout_s=call.tool_config.max_timeout_s)


async def _wait_for_decision(call: RunToCompletionCall, runtime_task: asyncio.Future[CallResult]) -> CallResult | None:
    """Return the log's decision once the tool has finished, or None if none arrives. Waits briefly for a lookup."""
    needs_lookup = call.tool_config.lookup is not None and not (call.has_succeeded or call.had_no_effect)
    if needs_lookup and call.runtime_call is not None:  # always set once the request is sent
        # A lost request may take effect late, and the lookup has to wait for that.
        await wait_for_first(runtime_task, timeout_s=max(call.max_effect_delay_s, DECISION_TIMEOUT_S))
        call.runtime_call.stop_waiting()  # makes `runtime_task` return, with UnderWay if the lookup is still running
    await wait_for_first(runtime_task, timeout_s=DECISION_TIMEOUT_S)
    if not runtime_task.done() or runtime_task.cancelled():
        return None
    if (error := runtime_task.exception()) is not None:
        log.warning("a call was not decided", kind=type(error).__name__)
        return None
    return runtime_task.result()


def _encode_ambiguous_error(call: RunToCompletionCall) -> bytes:
    """Forward the server's error. The session appends an "in doubt" notice to a result, but not to a JSON-RPC error."""
    assert call.response is not None
    notices = list_missing_declarations(call)
    if error := get_object(call.response.message, "error"):
        doubt = model_messages.format_in_doubt_outcome(call.tool_config, is_idempotent=call.is_idempotent)
        message = "\n".join([str(error.get("message")), f"[epochfence] This call {doubt}", *notices])
        return call.encode_response({"error": error | {"message": message}})
    response = {"result": call.response.result | {"isError": True}}
    if notices and result_notices.can_append_notices(response):
        response = result_notices.append_notices(response, notices)
    return call.encode_response(response)


def _has_ambiguous_error(call: RunToCompletionCall) -> bool:
    """Whether the server returned an error that leaves the effect in doubt, and the tool has no undo."""
    if call.response is None or call.response.is_lost or call.tool_config.has_undo:
        return False
    return not (call.has_succeeded or call.had_no_effect)
