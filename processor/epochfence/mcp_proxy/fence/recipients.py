"""Decides which client is owed the outcome of an MCP tool call, and tracks whether it has reached the model.

`send_email` times out, but the email goes out. Until the model learns that, the outcome (`TrackedOutcome`) is
*undelivered*, and an identical call may be a retry that must not send a second email. The proxy sends the outcome as
the reply to such a retry, or as a *notice*: text appended to another tool's result.

    undelivered --(sent as a reply)------------------------------------------> received
    undelivered --(sent as a notice)--> unconfirmed --(idle TURN_WINDOW_S)---> received
    unconfirmed or received --(client drops that response within 5 s)--------> undelivered

A *plain error* (see `server_errors.py`) stays undelivered even after its reply, so that an equal call is rejected once.
It needs no notice then.

An unconfirmed notice leaves the outcome undelivered: a model sees no results until all calls in its message finish,
and one of those may still be the retry.

MCP has no client ids, so a client that has reconnected is recognized by hashes of its credentials. If the proxy cannot
tell whether an identical call is a retry, it rejects the call once, and runs it if the client sends it again.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakSet, ref

from epochfence.calls.finishing.duplicate_rules import EffectStatus
from epochfence.mcp_proxy.config import Config, ToolConfig
from epochfence.mcp_proxy.deliveries.tracked_outcome import DELIVERY_RETENTION_S, TrackedOutcome
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from epochfence.mcp_proxy.fence import model_messages, result_notices, server_errors
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall, ReadBody
from epochfence.mcp_proxy.fence.runtime_mapping import strip_server_name
from epochfence.mcp_proxy.transport.client_presence import TURN_WINDOW_S
from epochfence.mcp_proxy.transport.messages import normalize_id, parse_message, to_line
from epochfence.mcp_proxy.transport.session import Session

_MAX_NOTICES_PER_RESPONSE = 5
_CANCEL_RACE_WINDOW_S = 5.0
"""A cancellation this soon after a response is assumed to have raced with it, so the client discarded the response."""


def create_tracked_outcome(call: ProxiedCall, received_at_s: float, digest: str) -> TrackedOutcome:
    return TrackedOutcome(
        call.random_id_source.first_id,  # provisional: the runtime chooses the final call id
        f"{call.server_config.name}/{call.name}",
        received_at_s,
        digest=digest,  # of the tool and arguments
        account_digest=call.session.account.account_digest,
        identity_digest=call.session.account.identity_digest,
        timeout_ms=int(call.tool_config.timeout_s * 1000),
        client=ref(call.session),
    )


def may_be_same_client(session: Session, outcome: TrackedOutcome) -> bool:
    """Whether an identical call from this session could be a retry. A wrong "no" would repeat the effect."""
    if outcome.age_s > DELIVERY_RETENTION_S:
        return False
    if session.account.account_digest in outcome.rejected_accounts:
        return False  # the proxy has rejected this call once as a possible duplicate, so the client means it
    if outcome.has_client:  # the original client is still connected
        return outcome.client() is session
    is_same_account = session.account.matches_digest(outcome.account_digest)
    may_have_rotated_token = outcome.identity_digest in (session.account.identity_digest, None)  # 0.4.0 stored None
    return is_same_account or may_have_rotated_token


def _is_recipient(session: Session, outcome: TrackedOutcome) -> bool:
    """Whether this is the original client, perhaps reconnected. A wrong "yes" would reveal another user's outcome."""
    if outcome.client() is session:
        return True
    may_have_reconnected = not outcome.has_client and session.started_at_s > outcome.requested_at_s
    return may_have_reconnected and session.account.matches_digest(outcome.account_digest)


def describe_outcome(outcome: TrackedOutcome, session: Session, read_body: ReadBody, config: ToolConfig | None) -> str:
    if outcome.status is EffectStatus.SUCCEEDED:
        return model_messages.format_success_outcome(read_body(outcome.payload))
    if outcome.status is EffectStatus.FAILED:
        return model_messages.format_failure_outcome(outcome.payload)
    if outcome.status is EffectStatus.RUNNING:
        return model_messages.RUNNING_OUTCOME
    if outcome.plain_error is not None or outcome.is_error_sent:
        return model_messages.format_plain_error_outcome(outcome.plain_error)
    listed_tool = session.tools.get(strip_server_name(outcome.tool))
    is_idempotent = listed_tool is not None and listed_tool.is_idempotent
    return model_messages.format_in_doubt_outcome(config, is_idempotent=is_idempotent)


@dataclass
class _UnconfirmedNotice:
    """Counts as received once all `callers` are idle: some clients open a session for each call."""

    status: EffectStatus
    session: Session
    callers: set[Session]


class ReplyTracker:
    def __init__(self, deliveries: DeliveryTracker, read_body: ReadBody, get_config: Callable[[], Config]) -> None:
        self._get_config = get_config
        self._read_body = read_body
        self._deliveries = deliveries
        self._unconfirmed_notices: dict[TrackedOutcome, _UnconfirmedNotice] = {}

        # A client may drop a response, and later fetch it after all by resuming the stream.
        self._recently_sent: dict[tuple[Session, str], list[TrackedOutcome]] = {}  # by (session, request id)
        self._dropped_response_ids: WeakKeyDictionary[TrackedOutcome, str] = WeakKeyDictionary()
        self._sent_as_notice: WeakSet[TrackedOutcome] = WeakSet()

    def add_notices(self, session: Session, request_id: object, line: bytes) -> bytes:
        undelivered = self._deliveries.undelivered.values()
        if not undelivered or not session.has_client or not session.presence.is_response_stream_open(request_id):
            return line
        due_outcomes = [other for other in undelivered if self._needs_notice(session, other)]
        response = parse_message(line) if due_outcomes else None
        if response is None or not result_notices.can_append_notices(response):
            return line
        notices = []
        for outcome in due_outcomes[:_MAX_NOTICES_PER_RESPONSE]:
            arguments = self._read_body(outcome.arguments).get("arguments")
            config = self._get_config().tools.get(strip_server_name(outcome.tool))
            text = describe_outcome(outcome, session, self._read_body, config)
            notices.append(model_messages.format_outcome_notice(strip_server_name(outcome.tool), arguments, text))
            self.record_sent(outcome, session, request_id, as_notice=True)
        return to_line(result_notices.append_notices(response, notices))

    def _needs_notice(self, session: Session, outcome: TrackedOutcome) -> bool:
        notice = self._unconfirmed_notices.get(outcome)
        is_status_sent = outcome.is_error_sent or (notice is not None and notice.status is outcome.status)
        return outcome.status is not EffectStatus.RUNNING and not is_status_sent and _is_recipient(session, outcome)

    def record_sent(
        self, outcome: TrackedOutcome, session: Session, request_id: object, *, as_notice: bool = False
    ) -> None:
        """Record that the response to `request_id` carries this outcome."""
        self._sent_as_notice.discard(outcome)
        if not session.presence.is_response_stream_open(request_id):  # the client has dropped the response stream
            self._record_dropped(outcome, session, request_id)
            return
        if as_notice:
            self._sent_as_notice.add(outcome)
            notice = self._unconfirmed_notices[outcome] = _UnconfirmedNotice(outcome.status, session, {session})
            asyncio.get_running_loop().call_later(TURN_WINDOW_S, self._mark_received_when_idle, outcome, notice)
        else:
            self._mark_received(outcome, session)
        key = session, normalize_id(request_id)
        if key not in self._recently_sent:
            sent = self._recently_sent[key] = []
            asyncio.get_running_loop().call_later(_CANCEL_RACE_WINDOW_S, self._expire_response, key, sent)
        self._recently_sent[key].append(outcome)

    def record_plain_error(self, outcome: TrackedOutcome, call: ProxiedCall) -> None:
        """Record that the call's reply carries a plain error. After a round, an equal call is just what must follow."""
        assert call.execution is not None
        assert call.response is not None
        outcome.mark_logged(call.execution.call_id, call.logged_arguments)
        outcome.plain_error = call.plain_error
        outcome.set_outcome(EffectStatus.UNKNOWN)
        if server_errors.is_round(call.response) or call.is_idempotent:
            self._deliveries.mark_delivered(outcome)
        else:
            outcome.is_error_sent = call.session.presence.is_response_stream_open(call.request["id"])
            self._deliveries.mark_undelivered(outcome)

    def _expire_response(self, key: tuple[Session, str], sent: list[TrackedOutcome]) -> None:
        if self._recently_sent.get(key) is sent:  # a later response may have reused the id
            del self._recently_sent[key]

    def _mark_received_when_idle(self, outcome: TrackedOutcome, notice: _UnconfirmedNotice) -> None:
        if self._unconfirmed_notices.get(outcome) is not notice:
            return
        remaining_s = round(TURN_WINDOW_S - min(caller.idle_s for caller in notice.callers), 3)
        if notice.status is not outcome.status or outcome.call_id not in self._deliveries.undelivered:
            # The outcome has changed and needs a new notice, or is no longer undelivered.
            del self._unconfirmed_notices[outcome]
        elif remaining_s > 0:
            asyncio.get_running_loop().call_later(remaining_s, self._mark_received_when_idle, outcome, notice)
        else:
            self._mark_received(outcome, notice.session)

    def _mark_received(self, outcome: TrackedOutcome, session: Session) -> None:
        self._unconfirmed_notices.pop(outcome, None)
        outcome.client = ref(session)
        self._deliveries.mark_delivered(outcome)

    def requeue_unconfirmed_notices(self, session: Session | None = None) -> None:
        """Have a session's unconfirmed notices sent again. None selects all sessions."""
        for outcome, notice in list(self._unconfirmed_notices.items()):
            if session in (notice.session, None):
                del self._unconfirmed_notices[outcome]

    def record_new_request(self, session: Session, request_id: object) -> None:
        # If the id is being reused, a cancellation now refers to the new request.
        self._recently_sent.pop((session, normalize_id(request_id)), None)
        for outcome, notice in self._unconfirmed_notices.items():
            if may_be_same_client(session, outcome):
                notice.callers.add(session)

    def on_stream_dropped(self, session: Session, request_id: object) -> None:
        """Make the outcomes that a response carried undelivered again, since the client stopped listening for it."""
        for outcome in self._recently_sent.pop((session, normalize_id(request_id)), []):
            self._record_dropped(outcome, session, request_id)

    def on_stream_resumed(self, session: Session, request_id: object) -> None:
        """Count a dropped response as sent again, since the client has reconnected to fetch it."""
        for outcome in list(self._deliveries.undelivered.values()):
            if outcome.client() is session and self._dropped_response_ids.get(outcome) == normalize_id(request_id):
                self.record_sent(outcome, session, request_id, as_notice=outcome in self._sent_as_notice)

    def _record_dropped(self, outcome: TrackedOutcome, session: Session, request_id: object) -> None:
        self._unconfirmed_notices.pop(outcome, None)
        outcome.client = ref(session)
        self._dropped_response_ids[outcome] = normalize_id(request_id)
        self._deliveries.mark_undelivered(outcome)


class WriteHistory:
    """Tells whether a client made another write between two identical calls, which have the same `digest`."""

    def __init__(self, deliveries: DeliveryTracker) -> None:
        self._deliveries = deliveries
        self._last_write: WeakKeyDictionary[Session, tuple[str, float]] = WeakKeyDictionary()  # (digest, loop time)

    def record_write(self, session: Session, digest: str, running: Iterable[TrackedOutcome]) -> None:
        """Record a write, so that in `set(1)`, `set(2)`, `set(1)` the third call is not taken for a retry."""
        self._last_write[session] = digest, asyncio.get_running_loop().time()
        self._deliveries.flag_previous_call_if_different(session.account.account_digest, digest)
        for outcome in [*self._deliveries.undelivered.values(), *running]:
            if not outcome.has_write_after and outcome.digest != digest and _is_recipient(session, outcome):
                outcome.has_write_after = True
                self._deliveries.save_if_undelivered(outcome)

    def has_written_since(self, session: Session, outcome: TrackedOutcome) -> bool:
        """Whether the original client or this session has made a different write since the call."""
        digest, written_at_s = self._last_write.get(session, (outcome.digest, 0))
        return outcome.has_write_after or (digest != outcome.digest and written_at_s > outcome.requested_at_s)
