"""Answers a *repeat*: an MCP tool call identical to an earlier one whose outcome the client never received.

A client times out on `send_email` and sends the same request again. Only one email must go out. The earlier call, the
*original*, is known by its `TrackedOutcome`: a record of its outcome, which is *undelivered* while it is owed to the
client. It may come from another daemon. If it is running in this one, it also has a call object, `local_original`.

A repeat could also be a deliberate second email. It counts as a *retry* only if it comes from the same account with no
other write in between. Comparing it with the original gives a `RepeatedCall`, whose `action` is:

    original   retry              other repeat
    running    WAIT               REJECT once
    succeeded  REPLAY its result  REJECT once
    failed     RUN                RUN
    unknown    both: RUN if the tool is idempotent, otherwise REJECT once
"""

from collections.abc import Iterable, Mapping

from epochfence.calls.finishing.client_retries import EffectStatus, RepeatAction, RepeatedCall
from epochfence.calls.finishing.deliveries import DeliveryTracker, TrackedOutcome
from epochfence.mcp_proxy.fence import model_messages, result_notices
from epochfence.mcp_proxy.fence.fenced_call import ReadBody
from epochfence.mcp_proxy.fence.finishing_call import RunToCompletionCall
from epochfence.mcp_proxy.fence.recipients import RecipientTracker, WriteHistory, describe_outcome, may_be_same_client
from epochfence.mcp_proxy.transport.client_presence import TURN_WINDOW_S
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.system.tasks import wait_for_first


def _appears_abandoned(call: RunToCompletionCall, later_call: RunToCompletionCall) -> bool:
    """Whether, as `later_call` arrives, the client seems to have dropped `call` without cancelling it."""
    if not call.is_client_waiting:
        return False
    if not call.session.presence.is_reading(call.request["id"]):
        return True
    is_same_client = later_call.session is call.session and not call.session.is_shared
    # Calls from one model turn arrive within this window, so a later one suggests that the model has moved on.
    return is_same_client and later_call.received_at_s - call.received_at_s >= TURN_WINDOW_S


def _get_reusable_error(call: RunToCompletionCall) -> ServerResponse | None:
    """Return the server's error if the call did nothing, and not because it was cancelled."""
    return call.response if call.had_no_effect and not call.cancellation.is_sent else None


class RepeatHandler:
    def __init__(
        self,
        deliveries: DeliveryTracker,
        recipients: RecipientTracker,
        writes: WriteHistory,
        running: Mapping[TrackedOutcome, RunToCompletionCall],
        read_body: ReadBody,
    ) -> None:
        self._deliveries = deliveries  # the undelivered outcomes, shared with other daemons through the log
        self._recipients = recipients  # makes an outcome undelivered again if the client drops the reply
        self._writes = writes  # tells whether another write came between two identical calls
        self._running = running  # the calls running in this daemon
        self._read_body = read_body

    async def reply_if_repeat(self, call: RunToCompletionCall) -> None:
        """Reply if the call repeats one known to this daemon. A call that gets no reply goes on to run."""
        # Some clients time out without sending a cancellation, so their call is still running and not yet undelivered.
        abandoned = [other.delivery for other in self._running.values() if _appears_abandoned(other, call)]
        await self._reply_from_candidates(call, dict.fromkeys([*self._deliveries.undelivered.values(), *abandoned]))

    async def reply_if_remote_repeat(self, call: RunToCompletionCall) -> None:
        """Just before sending, check the log for an identical call on another daemon, and reply if there is one."""
        while call.is_client_waiting and (other := await self._deliveries.reconcile_duplicates(call.delivery)):
            await self._wait_for_original(other, call, timeout_s=None)
        # Reading the log may have added undelivered calls of other daemons. Those have no client object here.
        without_client = [other for other in self._deliveries.undelivered.values() if other.client() is None]
        await self._reply_from_candidates(call, without_client)

    async def _reply_from_candidates(self, call: RunToCompletionCall, candidates: Iterable[TrackedOutcome]) -> None:
        """Try each candidate that the call may repeat. The sort spreads several repeats over identical originals."""
        identical = (other for other in candidates if other.digest in call.digests)
        originals = [other for other in identical if may_be_same_client(call.session, other)]
        originals.sort(key=lambda other: len(self._running[other].repeats) if other in self._running else 0)
        for original in originals:
            if call.is_client_waiting:  # False once the call is answered or cancelled
                await self._handle_repeat(call, original)

    async def _handle_repeat(self, repeat: RunToCompletionCall, original: TrackedOutcome) -> None:
        """Bring the original's status up to date, then act as the module's table says."""
        local_original = self._running.get(original)
        # Compare before waiting: a write made during the wait does not come between the two calls.
        comparison = self._compare_with_original(repeat, original)
        if original.status is EffectStatus.RUNNING:
            # Even a repeat to be rejected waits (the configured `settle_s`), so that the reply can state the outcome.
            timeout_s = repeat.tool_config.max_timeout_s if comparison.action is RepeatAction.WAIT else repeat.settle_s
            await self._wait_for_original(original, repeat, timeout_s)
        else:
            await self._deliveries.watcher.read_outcome(original)  # an operator may have rolled it back
            if original.call_id not in self._deliveries.undelivered:
                return  # its outcome was delivered to another call in the meantime
        if repeat.is_client_waiting:
            comparison = comparison._replace(original_status=self._get_status(original))
            self._apply_repeat_action(repeat, original, local_original, comparison)

    def _get_status(self, original: TrackedOutcome) -> EffectStatus:
        # A server that has received a cancellation may never respond.
        is_cancelled = original in self._running and self._running[original].cancellation.is_sent
        return EffectStatus.UNKNOWN if is_cancelled else original.status

    def _compare_with_original(self, call: RunToCompletionCall, original: TrackedOutcome) -> RepeatedCall:
        return RepeatedCall(
            self._get_status(original),
            is_same_account=call.session.account.owns(original.account_digest),
            # With a deduplication key, an identical call is a retry whatever came in between.
            has_write_between=call.tool_config.key is None and self._writes.has_written_since(call.session, original),
            is_idempotent=call.is_idempotent,
        )

    async def _wait_for_original(
        self, original: TrackedOutcome, repeat: RunToCompletionCall, timeout_s: float | None
    ) -> None:
        # A retry still wants the result, so it registers with the original to defer that call's cancellation.
        local_original = self._running.get(original) if self._compare_with_original(repeat, original).is_retry else None
        with repeat.waiting_as_repeat(local_original):
            await wait_for_first(original.outcome_ready, repeat.reply, timeout_s=timeout_s)

    def _apply_repeat_action(
        self,
        repeat: RunToCompletionCall,
        original: TrackedOutcome,
        local_original: RunToCompletionCall | None,
        comparison: RepeatedCall,
    ) -> None:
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
            if comparison.is_retry and local_original and (error := _get_reusable_error(local_original)):
                # The original failed while this retry waited for it, so the retry gets the same error instead.
                self._reply_with_outcome(repeat, original, repeat.encode_response(error.message))
            elif comparison.is_same_account:
                self._deliveries.mark_received(original)  # the repeat's own outcome will supersede it
        if local_original is not None and not repeat.is_client_waiting:
            # Any reply above tells the model that the original started, so it must now be told of a failure too.
            local_original.was_reported_running = True

    def _reject_once(self, repeat: RunToCompletionCall, original: TrackedOutcome, comparison: RepeatedCall) -> None:
        """Reject this repeat, but let the next one run. The outcome is never revealed to another account."""
        outcome = describe_outcome(original, repeat.session, self._read_body) if comparison.is_same_account else None
        rejection = model_messages.format_ambiguous_repeat(repeat.name, original.age_s, outcome)
        # Delivering the outcome ends the undelivered state, so the next identical call matches nothing.
        if comparison.is_retry:  # rejected only because the outcome is unknown
            message = model_messages.format_repeat_in_doubt(repeat.name, has_key=repeat.tool_config.key is not None)
            self._reply_with_outcome(repeat, original, message)
        elif comparison.is_same_account and original.status is not EffectStatus.RUNNING:
            self._reply_with_outcome(repeat, original, rejection)
        else:
            # The outcome is still owed to its client, so only exempt this account from matching it again.
            original.rejected_accounts.append(repeat.session.account.account_digest)
            self._deliveries.save_if_undelivered(original)
            repeat.send_reply(rejection)

    def _reply_with_outcome(self, call: RunToCompletionCall, delivery: TrackedOutcome, reply: bytes | str) -> None:
        call.send_reply(reply)
        self._recipients.record_sent(delivery, call.session, call.request["id"])
