"""Answers a duplicate of an MCP tool call whose outcome the client never received.

A client times out on `send_email` and sends the same request again. Only one email must go out. But a duplicate could
also be a deliberate second email. So it counts as a retry only if it comes from the same account, with no other write
in between, and not in the same second. `calls/finishing/duplicate_rules.py` then has the action. A duplicate is
rejected only once, and runs if the client sends it again.

To let a duplicate run, this module leaves it without a reply. The original may have gone through another proxy daemon,
so often only its `TrackedOutcome` is at hand, and not the call object.

A call with `in_doubt = "undo"` has no retries, because it is undone once its client is known to have given up. But a
client may give up without a sign, or just as the answer is sent. So its duplicate is rejected once.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from epochfence.calls.finishing.duplicate_rules import DuplicateAction, EffectStatus, choose_duplicate_action
from epochfence.calls.keys.equality import DigestKeyMissingError
from epochfence.mcp_proxy.deliveries.tracked_outcome import TrackedOutcome
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from epochfence.mcp_proxy.fence import model_messages, result_notices
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall, ReadBody
from epochfence.mcp_proxy.fence.finishing_call import RunToCompletionCall
from epochfence.mcp_proxy.fence.recipients import ReplyTracker, WriteHistory, describe_outcome, may_be_same_client
from epochfence.mcp_proxy.fence.runtime_mapping import hash_call
from epochfence.mcp_proxy.transport.client_presence import TURN_WINDOW_S
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.system.tasks import wait_for_first


class DuplicateComparison(NamedTuple):
    """How a duplicate call relates to the original."""

    original_status: EffectStatus
    is_same_account: bool
    has_write_between: bool
    is_idempotent: bool
    is_parallel: bool  # it came within a moment, while the client still seemed to wait for the original

    @property
    def is_retry(self) -> bool:
        return self.is_same_account and not self.has_write_between and not self.is_parallel

    @property
    def action(self) -> DuplicateAction:
        return choose_duplicate_action(self.original_status, is_retry=self.is_retry, is_repeat_safe=self.is_idempotent)


def _may_be_abandoned(call: ProxiedCall, later_call: ProxiedCall) -> bool:
    """Whether, as `later_call` arrives, the client may have dropped `call` without cancelling it."""
    if not call.needs_reply:
        return False
    if not call.session.presence.is_response_stream_open(call.request["id"]):
        return True
    if later_call.session is not call.session or call.session.is_shared:
        return False
    # Two parallel calls with a key or an idempotent tool have one effect anyway.
    return not _is_parallel(call, later_call) or (call.tool_config.key is None and not call.is_idempotent)


def _is_parallel(call: ProxiedCall, later_call: ProxiedCall) -> bool:
    """Whether the two may be calls of one model turn. A later one suggests that the model has moved on."""
    is_awaited = call.needs_reply and call.session.presence.is_response_stream_open(call.request["id"])
    return is_awaited and later_call.received_at_s - call.received_at_s < TURN_WINDOW_S


def _get_reusable_error(call: RunToCompletionCall) -> ServerResponse | None:
    """Return the server's error if the call did nothing, and not because it was cancelled."""
    return call.response if call.had_no_effect and not call.cancellation.is_sent else None


class DuplicateHandler:
    def __init__(
        self,
        deliveries: DeliveryTracker,
        reply_tracker: ReplyTracker,
        writes: WriteHistory,
        running: Mapping[TrackedOutcome, RunToCompletionCall],
        read_body: ReadBody,
    ) -> None:
        self._deliveries = deliveries
        self._reply_tracker = reply_tracker
        self._writes = writes
        self._running = running  # the calls running in this daemon, kept up to date by `CallSupervisor`
        self._read_body = read_body

    async def reply_if_duplicate(self, call: RunToCompletionCall) -> None:
        """Look for an original that this daemon already knows of."""
        # Some clients time out without sending a cancellation, so their call is still running and not yet undelivered.
        abandoned = [other.outcome for other in self._running.values() if _may_be_abandoned(other, call)]
        await self._reply_from_candidates(call, dict.fromkeys([*self._deliveries.undelivered.values(), *abandoned]))

    async def reply_if_remote_duplicate(self, call: RunToCompletionCall) -> None:
        """Just before sending, check the log for an identical call on another daemon, and reply if there is one."""
        while call.needs_reply:
            running_original = await self._deliveries.reconcile_duplicates(call.outcome, call.may_repeat)
            if running_original is None:  # all have ended
                break
            await self._wait_for_original(running_original, call, timeout_s=None)
        # Reading the log may have added undelivered calls of other daemons. Their clients are not connected here.
        remote = [other for other in self._deliveries.undelivered.values() if other.client() is None]
        await self._reply_from_candidates(call, remote)
        await self._reject_if_forgotten(call, call.outcome)

    async def _reject_if_forgotten(self, call: ProxiedCall, outcome: TrackedOutcome) -> None:
        if call.needs_reply and await self._deliveries.take_forgotten(outcome):
            call.send_reply(model_messages.format_forgotten_duplicate(call.name))

    async def reject_undoable_duplicate(
        self, call: ProxiedCall, outcome: TrackedOutcome, open_calls: Iterable[ProxiedCall]
    ) -> None:
        """Reject the call if an equal one has an effect that the client may not know of. `outcome` is this call's."""
        request = hash_call(call.name, call.arguments)
        for other in open_calls:
            is_same_account = other.session.account.matches_digest(outcome.account_digest)
            if is_same_account and _may_be_abandoned(other, call) and hash_call(other.name, other.arguments) == request:
                await self._wait_and_reject(call, other)
        for original in list(self._deliveries.undelivered.values()):
            is_equal = (original.tool, original.digest) == (outcome.tool, outcome.digest)
            if is_equal and may_be_same_client(call.session, original):
                await self._deliveries.watcher.read_outcome(original)  # an operator may have rolled it back
                if call.needs_reply and original.status is not EffectStatus.FAILED:
                    is_same_account = call.session.account.matches_digest(original.account_digest)
                    self._reject_once(call, original, is_same_account=is_same_account, has_write_between=False)
        await self._reject_if_forgotten(call, outcome)

    async def _wait_and_reject(self, duplicate: ProxiedCall, original: ProxiedCall) -> None:
        duplicate.is_waiting_for_original = True
        await wait_for_first(original.reply, duplicate.reply)
        duplicate.is_waiting_for_original = False
        is_aborted = original.execution is not None and (original.execution.is_aborted or original.is_cancelled)
        if not original.is_sent or original.had_no_effect or (is_aborted and original.can_be_undone):
            return
        if not is_aborted and not original.session.presence.is_response_stream_open(original.request["id"]):
            return  # a success is undelivered by now
        outcome = model_messages.format_in_doubt_outcome(None, is_idempotent=False)
        if original.has_succeeded and not is_aborted:
            outcome = model_messages.format_success_outcome(self._read_body(original.encoded_result))
        age_s = duplicate.received_at_s - original.received_at_s
        duplicate.send_reply(model_messages.format_ambiguous_duplicate(duplicate.name, age_s, outcome))

    async def _reply_from_candidates(self, call: RunToCompletionCall, candidates: Iterable[TrackedOutcome]) -> None:
        """Try each possible original. The sort spreads several duplicates over identical originals."""
        identical = filter(call.may_repeat, candidates)
        originals = [other for other in identical if may_be_same_client(call.session, other)]
        originals.sort(key=lambda other: len(self._running[other].waiting_duplicates) if other in self._running else 0)
        for original in originals:
            if not call.needs_reply:
                return
            if not call.comparable.lacks_key_of(original.digest):
                await self._handle_duplicate(call, original)
            elif original.status is not EffectStatus.FAILED:
                call.send_reply(f"{call.name} was not started: {DigestKeyMissingError(original.call_id)}")

    async def _handle_duplicate(self, duplicate: RunToCompletionCall, original: TrackedOutcome) -> None:
        """Bring the original's status up to date, then act as the table says."""
        original_call = self._running.get(original)
        # Compare before waiting: a write made during the wait does not come between the two calls.
        comparison = self._compare_with_original(duplicate, original)
        if original.status is EffectStatus.RUNNING:
            # Even a duplicate to be rejected waits briefly, so that the reply can state the outcome.
            wants_result = comparison.action is DuplicateAction.WAIT
            timeout_s = duplicate.tool_config.max_timeout_s if wants_result else duplicate.max_effect_delay_s
            await self._wait_for_original(original, duplicate, timeout_s)
        else:
            await self._deliveries.watcher.read_outcome(original)  # an operator may have rolled it back
            if original.call_id not in self._deliveries.undelivered:
                return  # its outcome was delivered to another call in the meantime
        if duplicate.needs_reply:
            comparison = comparison._replace(original_status=self._get_status(original))
            self._apply_action(duplicate, original, original_call, comparison)

    def _get_status(self, original: TrackedOutcome) -> EffectStatus:
        # A server that has received a cancellation may never respond.
        is_cancelled = original in self._running and self._running[original].cancellation.is_sent
        return EffectStatus.UNKNOWN if is_cancelled else original.status

    def _compare_with_original(self, call: RunToCompletionCall, original: TrackedOutcome) -> DuplicateComparison:
        is_same_account = call.session.account.matches_digest(original.account_digest)
        original_call = self._running.get(original)
        return DuplicateComparison(
            self._get_status(original),
            is_same_account=is_same_account,
            # With a deduplication key, an identical call is a retry whatever came in between.
            has_write_between=call.tool_config.key is None and self._writes.has_written_since(call.session, original),
            is_idempotent=call.is_idempotent or (call.tool_config.resends_key and is_same_account),  # its key decides
            is_parallel=original_call is not None and _is_parallel(original_call, call),
        )

    async def _wait_for_original(
        self, original: TrackedOutcome, duplicate: RunToCompletionCall, timeout_s: float | None
    ) -> None:
        # A retry still wants the result, so it registers with the original to defer that call's cancellation.
        is_retry = self._compare_with_original(duplicate, original).is_retry
        original_call = self._running.get(original) if is_retry else None
        with duplicate.waiting_for_original(original_call):
            await wait_for_first(original.outcome_ready, duplicate.reply, timeout_s=timeout_s)

    def _apply_action(
        self,
        duplicate: RunToCompletionCall,
        original: TrackedOutcome,
        original_call: RunToCompletionCall | None,
        comparison: DuplicateComparison,
    ) -> None:
        if comparison.action is DuplicateAction.REPLAY:
            response = {"result": self._read_body(original.payload)}
            if result_notices.can_append_notices(response):
                is_same_client = original.client() is duplicate.session
                notice = model_messages.format_replay_notice(duplicate.name, is_same_client=is_same_client)
                response = result_notices.append_notices(response, [notice])
            self._reply_with_outcome(duplicate, original, duplicate.encode_response(response))
        elif comparison.action is DuplicateAction.WAIT:  # it has already waited as long as it may
            duplicate.send_reply(model_messages.format_still_running(duplicate.name))
        elif comparison.action is DuplicateAction.REJECT and comparison.is_retry:
            self._reject_retry_in_doubt(duplicate, original)
        elif comparison.action is DuplicateAction.REJECT:
            self._reject_once(
                duplicate,
                original,
                is_same_account=comparison.is_same_account,
                has_write_between=comparison.has_write_between,
            )
        elif comparison.action is DuplicateAction.RUN:
            if comparison.is_retry and original_call and (error := _get_reusable_error(original_call)):
                # The original failed while this retry waited for it, so the retry gets the same error instead.
                self._reply_with_outcome(duplicate, original, duplicate.encode_response(error.message))
            elif comparison.is_same_account:
                self._deliveries.mark_delivered(original)  # no longer owed: the duplicate's outcome supersedes it
        if original_call is not None and not duplicate.needs_reply:
            # Any reply above tells the model that the original started, so it must now be told of a failure too.
            original_call.was_reported_running = True

    def _reject_retry_in_doubt(self, retry: RunToCompletionCall, original: TrackedOutcome) -> None:
        if original.plain_error is not None or original.is_error_sent:  # the tool has ended, so nothing lands late
            message = model_messages.format_retry_after_error(retry.name, original.plain_error)
            self._reply_with_outcome(retry, original, message)
            return
        has_key = retry.tool_config.key is not None
        ended_at_s = original.outcome_ready.result() if original.outcome_ready.done() else retry.received_at_s
        elapsed_s = max(retry.received_at_s - ended_at_s, 0)
        left_s = retry.tool_config.timeout_s + retry.max_effect_delay_s - elapsed_s
        message = model_messages.format_duplicate_in_doubt(retry.name, has_key=has_key, lands_within_s=left_s)
        self._reply_with_outcome(retry, original, message)

    def _reject_once(
        self, duplicate: ProxiedCall, original: TrackedOutcome, *, is_same_account: bool, has_write_between: bool
    ) -> None:
        """Reject this duplicate, but let the next one run. The outcome is never revealed to another account."""
        outcome = None
        if is_same_account:
            outcome = describe_outcome(original, duplicate.session, self._read_body, duplicate.tool_config)
        rejection = model_messages.format_ambiguous_duplicate(
            duplicate.name, original.age_s, outcome, has_write_between=has_write_between
        )
        # Delivering the outcome ends the undelivered state, so the next identical call matches nothing.
        if is_same_account and original.status is not EffectStatus.RUNNING:
            self._reply_with_outcome(duplicate, original, rejection)
        else:
            # The outcome is still owed to its client, so it stays. `may_be_same_client` skips these accounts.
            original.rejected_accounts.append(duplicate.session.account.account_digest)
            self._deliveries.save_if_undelivered(original)
            duplicate.send_reply(rejection)

    def _reply_with_outcome(self, call: ProxiedCall, outcome: TrackedOutcome, reply: bytes | str) -> None:
        call.send_reply(reply)
        self._reply_tracker.record_sent(outcome, call.session, call.request["id"])
