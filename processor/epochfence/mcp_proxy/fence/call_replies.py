"""Builds the proxy's reply to an MCP tool call from the outcome that the log decided.

If `create_issue` succeeds after its deadline, the issue may already be getting deleted. The client must then hear that
the call was aborted, not the server's success. A reply is an encoded JSON-RPC message (bytes), or the text of a tool
error for the model (str).
"""

from dataclasses import replace

from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.request import CallResult
from epochfence.clients import Cancelled, Committed, Failed
from epochfence.mcp_proxy.fence import model_messages, result_notices, server_errors
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall, ReadBody
from epochfence.mcp_proxy.transport.messages import get_object
from epochfence.text.secret_masking import mask_credentials
from epochfence.wire.event_ids import sanitize_detail


def build_reply(call: ProxiedCall, call_result: CallResult, read_body: ReadBody) -> bytes | str:
    outcome = call_result.outcome
    if isinstance(outcome, Committed):  # the log accepted a success
        if call.has_succeeded:
            return call.encode_server_response()
        response = {"result": read_body(outcome.payload)}  # from a lookup, or from an earlier call with the same key
        if not call.is_sent and result_notices.can_append_notices(response):
            response = result_notices.append_notices(response, [model_messages.format_repeat_notice(call.name)])
        return call.encode_response(response)
    if call.had_no_effect:
        return call.encode_server_response()
    if call.plain_error is not None:
        return encode_plain_error(call)
    is_duplicate = call_result.run is None  # the outcome is that of an earlier call with the same key
    may_have_run = call.is_sent or is_duplicate
    if isinstance(outcome, Failed | Cancelled) or not may_have_run:
        return model_messages.format_not_started(call.name, "it was given up before it began")
    message = model_messages.format_aborted(call.name, outcome, _build_retry_advice(call), _describe_abort_cause(call))
    return " ".join([message, *list_missing_declarations(call)])


def encode_plain_error(call: ProxiedCall) -> bytes:
    """Pass the server's error on, with one more sentence. A request for input is passed on unchanged."""
    assert call.response is not None
    message, notice = call.response.message, model_messages.PLAIN_ERROR_NOTICE
    if error := get_object(message, "error"):
        return call.encode_response({"error": error | {"message": f"{error.get('message')}\n{notice}"}})
    if call.response.result and result_notices.can_append_notices(message):
        return call.encode_response(result_notices.append_notices(message, [notice]))
    return call.encode_server_response()


def list_missing_declarations(call: ProxiedCall) -> list[str]:
    """Return a notice if the call is escalated only because the config does not say what its error means."""
    error = call.response
    if error is None or not call.request_state.may_be_refused:
        return []
    is_fault = not error.is_suspected_error and server_errors.is_backend_fault(error, call.arguments)
    return [] if is_fault else [model_messages.format_missing_declaration(call.name, error)]  # no 5xx is harmless


def describe_not_started(call: ProxiedCall, reason: str, advice: str = "") -> str:
    if call.tool_config.key is None:  # no deduplication key
        return f"{model_messages.format_not_started(call.name, reason)} {advice}".rstrip()
    return model_messages.format_not_started_with_key(call.name, reason)


def _build_retry_advice(call: ProxiedCall) -> AdviceInputs:
    advice_inputs = replace(
        AdviceInputs() if call.runtime_call is None else call.runtime_call.advice_inputs,
        can_undo=call.can_be_undone,
        wait_timeout_ms=int(call.tool_config.timeout_s * 1000),
    )
    if call.is_idempotent and call.tool_config.key is None:  # the server deduplicates, so a retry is safe
        advice_inputs = replace(advice_inputs, deduplicates_repeats=True, reruns_if_no_effect=True)
    if call.tool_config.resends_key:
        advice_inputs = replace(advice_inputs, allows_resend=True)
    return advice_inputs


def _describe_abort_cause(call: ProxiedCall) -> str:
    if not call.is_sent:
        return "an earlier call with the same key was given up"
    if call.is_cancelled:
        return "it was cancelled"
    if call.has_succeeded:
        return "it came too late"
    if call.response is not None:
        error = server_errors.get_error_text(call.response._replace(message=call.masker.mask(call.response.message)))
        return f"it failed ({sanitize_detail(mask_credentials(error or ''))})"
    return "its server has ended" if call.has_tool_finished else "it did not answer in time"
