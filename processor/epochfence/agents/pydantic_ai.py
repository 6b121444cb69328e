"""Adapter for Pydantic AI agents.

Suppose that `book` succeeds, and the process dies before the messages are saved. The model would book again. To prevent
that, Pydantic AI calls two hooks of `FenceCapability`:

1. `wrap_tool_execute` runs each tool call through the fence, which records it in a durable log.
2. `wrap_model_request` *restores* what the log has and the history lacks: lost results, lost calls, and a text *notice*
   about rollbacks. A *bookmark* in the message metadata records how much of the log the history now reflects.

Each edit is made in two lists: the run's history (`ctx.messages`) and the outgoing request. Edits to older messages can
still get lost, because an application may save only `new_messages()`, or keep the history in a web browser. So they
are also stored in the metadata of a new message, and reapplied before each request.

If a tool may raise ModelRetry before it has any effect, declare that with `@fenced(no_effect=ModelRetry, …)`.

Example:

    import asyncio

    from pydantic_ai import Agent

    from epochfence import Fence, fenced
    from epochfence.agents.pydantic_ai import FenceCapability

    @fenced(undo=None)
    def book(seat: int) -> str:
        return "booked"

    with Fence.start([book]) as fence:
        agent = Agent("test", tools=[book], capabilities=[FenceCapability(fence)])  # this model calls each tool
        assert "booked" in asyncio.run(agent.run("Seat 12, please", conversation_id="trip-7")).output
"""

import hashlib
import json
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeGuard

from pydantic import TypeAdapter

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, MissedCall, ModelCall
from epochfence.agents.fence import Fence
from epochfence.agents.framework_tools import FENCED_NAME_KEY, build_unknown_tool_error, call_fenced_stub
from epochfence.agents.history import matching, ordering, recorded_result
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.history.rules import AskedCall, ContentReader, Message, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn, is_exclusive
from epochfence.agents.restoring import BOOKMARK, History, Restore, Restored
from epochfence.agents.tool_options import FencedTool, find_fenced_tool
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.calls.rollback import TakenBack
from epochfence.errors import UsageError, extra

with extra("pydantic-ai"):
    from pydantic_ai import ModelRetry, RunContext, ToolReturn
    from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
    from pydantic_ai.exceptions import (
        ApprovalRequired,
        CallDeferred,
        SkipToolExecution,
        ToolFailed,
        ToolFailedError,
        ToolRetryError,
    )
    from pydantic_ai.messages import (
        CachePoint,
        ModelMessage,
        ModelMessagesTypeAdapter,
        ModelRequest,
        ModelResponse,
        RetryPromptPart,
        TextPart,
        ToolCallPart,
        ToolReturnContent,
        ToolReturnPart,
        UserPromptPart,
        sanitize_messages,
    )
    from pydantic_ai.models import ModelRequestContext
    from pydantic_ai.tool_manager import ValidatedToolCall
    from pydantic_ai.tools import ToolDefinition
    from pydantic_ai.toolsets import ToolsetTool, WrapperToolset

# Keys in a message's metadata.
_RESTORED_KEY = "epochfence_restored"
_NOTICE_KEY = "epochfence_note"
"""The notice that the model saw before this response."""
_FILLED_RESULTS_KEY = "epochfence_in_place"
"""The results that were inserted into an older message."""
_SUCCESSES_KEY = "epochfence_successes"
"""The call_ids restored as successful. Kept on a response, as a request loses its bookmark when requests are merged."""

_NOTICE_FIELD = "note_from_the_program"
_INTERRUPT_TYPES = (ApprovalRequired, CallDeferred)
_CONTROL_FLOW_ERRORS = (ModelRetry, SkipToolExecution, ToolFailed, ToolFailedError, ToolRetryError)
_TOOL_RETURN_ADAPTER: TypeAdapter[Any] = TypeAdapter(ToolReturn)
_CONTENT_ADAPTER: TypeAdapter[Any] = TypeAdapter(ToolReturnContent)


class FenceCapability(AbstractCapability[Any]):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced.

    Before each model request, it adds calls missing from the history and reports rollbacks. `restore="notes"` adds the
    calls as text, and `restore="nothing"` leaves the history unchanged.

    To identify a run's turn, set `turn` (its id), `after` (the previous one) and optionally `exclusive` in `metadata`.
    """

    _exclusive_run: ExclusiveRun | None = None

    def __init__(self, fence: Fence, *, restore: Restore = "calls") -> None:
        self._fence = fence
        self._restore = restoring.checked(restore)

    def get_ordering(self) -> CapabilityOrdering:
        """The fence is innermost, so that retries happen outside of it."""
        return CapabilityOrdering(position="innermost")

    async def for_run(self, ctx: RunContext[Any]) -> AbstractCapability[Any]:
        """Return a stateful copy for an exclusive run (one that a newer run supersedes), otherwise `self`."""
        if not is_exclusive(ctx.metadata):
            return self
        clone = copy(self)
        clone._exclusive_run = ExclusiveRun()
        return clone

    def _get_turn_ids(self, ctx: RunContext[Any]) -> TurnIds | None:
        return TurnIds.of_run(ctx.metadata, ctx.run_id, self._exclusive_run)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """Allow a new prompt after a crash in a fenced tool.

        The framework rejects a prompt that follows unanswered calls, unless their response is marked as interrupted.
        """
        if await self._is_prompt_after_crash(ctx):
            ctx.messages[-1] = replace(ctx.messages[-1], state="interrupted")
        return await handler()

    async def _is_prompt_after_crash(self, ctx: RunContext[Any]) -> bool:
        if self._restore == "nothing" or ctx.prompt is None or ctx.conversation_id is None:
            return False
        unanswered = _find_unanswered_calls(ctx.messages[-1:])
        if not unanswered:
            return False
        calls = await self._fence.calls_of(ctx.conversation_id)
        calls_in_effect = [AskedCall(call.tool_call_id, call.name, call.arguments) for call in calls if call.stands]
        return any(matching.is_same_call(pending, logged) for pending in unanswered for logged in calls_in_effect)

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: ToolDefinition, args: dict[str, Any], handler: Any
    ) -> Any:
        """Run a tool call through the fence, unless it comes from `_replay_through_hooks` and so is already logged."""
        if recorded_result.RECORDED_RESULT.get() is not None:
            return await handler(args)
        tool = self._fence.tool_of(_find_tool_function(ctx, call.tool_name) or call.tool_name)
        is_renamed = tool is not None and tool.function.__name__ != call.tool_name
        model_call = ModelCall(
            partial(_build_identity, ctx, call, is_renamed=is_renamed),
            call.tool_name,
            call.tool_call_id,
            args,
            tool=tool,
            asks=_INTERRUPT_TYPES,  # raised to ask for user input, before any effect
            rebuild=_rebuild_result,
            earlier=partial(_legacy_list_identities, ctx, call, is_renamed=is_renamed),
            conversation=lambda: ctx.conversation_id,
            turn=lambda: _find_turn(ctx.messages, self._get_turn_ids(ctx)),
            exclusive_run=self._exclusive_run,
        )
        try:
            return await self._fence.around(model_call, lambda: handler(args))
        except NotDone as error:  # the fence's error for a call without a result
            if error.is_without_effect and isinstance(error.__cause__, _CONTROL_FLOW_ERRORS):
                raise error.__cause__ from None  # nothing happened, so the framework may safely act on it, e.g. retry
            raise ToolFailed(str(error)) from error.__cause__

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: ModelRequestContext, handler: Any
    ) -> ModelResponse:
        """Restore the history, then call the model. This hook runs before history processors trim the messages."""
        last_message = ctx.messages[-1]
        # The model is continuing a paused response.
        if not isinstance(last_message, ModelRequest):
            return await handler(request_context)
        _reapply_results(ctx.messages, request_context)
        _reapply_notices(ctx.messages, request_context)
        history = self._describe_history(ctx, request_context)
        additions = await restoring.restored(self._fence, history, self._restore)
        filled_results = await self._fill_in_results(history.unanswered, additions, ctx, request_context)
        await self._add_calls_and_notice(additions, last_message, ctx, request_context)
        _set_metadata(BOOKMARK, additions.bookmark, ctx.messages[-1])
        _set_metadata(_FILLED_RESULTS_KEY, filled_results, ctx.messages[-1])

        # A UI adapter sends the response's metadata to the browser, but not restored messages. If there are any, a
        # bookmark on the response would wrongly mark the browser's history as up to date.
        has_restored = any(message.run_id == ctx.run_id and _is_restored(message) for message in ctx.messages)
        response: ModelResponse = await handler(request_context)
        _set_metadata(_NOTICE_KEY, additions.note, response)
        _set_metadata(_FILLED_RESULTS_KEY, filled_results, response)
        if not has_restored:
            _set_metadata(BOOKMARK, additions.bookmark, response)
        if self._restore != "nothing" and _ends_turn(response, request_context):
            await restoring.end_turn(self._fence, history, additions.bookmark, reply=response.text or "")
        return response

    def _describe_history(self, ctx: RunContext[Any], outgoing: ModelRequestContext) -> History:
        tools = {tool.name for tool in outgoing.model_request_parameters.function_tools}
        history = _build_history(ctx.conversation_id, ctx.messages, tools, self._get_turn_ids(ctx))
        is_first_request_of_run = ctx.messages[_find_last_response_index(ctx.messages)].run_id != ctx.run_id
        if is_first_request_of_run:
            return replace(history, answers_to=partial(_list_results, ctx.messages), begins_run=True)
        return history

    async def _add_calls_and_notice(
        self, additions: Restored, last_message: ModelRequest, ctx: RunContext[Any], outgoing: ModelRequestContext
    ) -> None:
        """Append lost calls. Those of an earlier turn go before the prompt, or they would look like its response."""
        before_prompt: list[ModelMessage] = []
        after_prompt: list[ModelMessage] = []
        for call in additions.calls:
            messages = before_prompt if call.is_earlier else after_prompt
            result = await self._restore_result(call, additions, ctx)
            messages += _build_call_messages(call, result, ctx, last_message.instructions)
        if before_prompt:
            _insert_before_prompt(before_prompt, ctx, outgoing)
        if additions.note:
            _add_notice(len(ctx.messages) - 1, additions.note, ctx.messages, outgoing)
        outgoing.messages = [*outgoing.messages, *after_prompt]
        ctx.messages.extend(after_prompt)

    async def _fill_in_results(
        self, unanswered: Sequence[AskedCall], additions: Restored, ctx: RunContext[Any], outgoing: ModelRequestContext
    ) -> str | None:
        """If a lost result was recovered, complete the last response's unanswered calls. Return the results' JSON."""
        if not additions.in_place:  # the recovered results for `unanswered`
            return None
        results = []
        for model_call, call in additions.for_each(unanswered):
            if call is None:
                text = history_rules.get_placeholder_result()
                results.append(ToolReturnPart(model_call.name, text, model_call.tool_call_id, outcome="interrupted"))
            else:
                results.append(await self._restore_result(call, additions, ctx))
        index = _find_last_response_index(ctx.messages)
        _insert_results(index, results, ctx.messages, outgoing)
        response = replace(ctx.messages[index])
        _store_successes(additions.in_place, response)
        _replace_message(index, response, ctx.messages, outgoing)
        without_metadata = [replace(result, metadata=None) for result in results]
        return ModelMessagesTypeAdapter.dump_json([ModelRequest(without_metadata)]).decode()

    async def _restore_result(self, call: MissedCall, additions: Restored, ctx: RunContext[Any]) -> ToolReturnPart:
        """Build a restored call's result. `ToolReturn.content` is merged in, to keep it out of the user role."""
        make_part = partial(ToolReturnPart, call.name, tool_call_id=call.tool_call_id)
        if call.error is not None:
            return make_part(str(call.error), outcome="failed")
        tool = self._fence.tool_of(_find_tool_function(ctx, call.name))
        # If the name now refers to a different function, replaying would actually execute it.
        if tool is None or tool.name != call.tool:
            return make_part(additions.left_out(call))  # says that the call was done, without its result
        try:
            result = await _replay_through_hooks(call, ctx)
        except Exception as error:  # noqa: BLE001 - a hook may raise anything
            restoring.warn_hook_failed(call, error)
            return make_part(additions.left_out(call))
        if not isinstance(result, ToolReturn):
            return make_part(result)
        if not result.content:
            return make_part(result.return_value, metadata=result.metadata)
        return make_part([*_to_list(result.return_value), *_to_list(result.content)], metadata=result.metadata)


@dataclass
class FencedToolset(WrapperToolset[Any]):
    """Returned by `fenced(name=…)(toolset)`. Fences the named tool and passes the others through."""

    tool_name: str
    stub: Callable[..., Awaitable[Any]]

    @property
    def __fenced__(self) -> FencedTool | None:
        return find_fenced_tool(self.stub)

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        """Return the tools, tagging the fenced one in its metadata. Raises UsageError if it is missing."""
        tools = dict(await self.wrapped.get_tools(ctx))
        if self.tool_name not in tools:
            raise build_unknown_tool_error(self.tool_name, tools)
        tool = tools[self.tool_name]
        metadata = {**(tool.tool_def.metadata or {}), FENCED_NAME_KEY: self.tool_name}
        tools[self.tool_name] = replace(tool, tool_def=replace(tool.tool_def, metadata=metadata))
        return tools

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        """Call a tool, routing the fenced one through its stub function."""

        async def send(arguments: dict[str, Any]) -> Any:
            return await self.wrapped.call_tool(name, arguments, ctx, tool)

        if name != self.tool_name:
            return await send(tool_args)
        return await call_fenced_stub(self.stub, tool_args, send)


async def rollback_to(
    fence: Fence, messages: Sequence[ModelMessage], *, conversation_id: str | None = None
) -> TakenBack:
    """Roll back the calls made after `messages`, an earlier state of the history, and return a report.

    Raises UsageError, without undoing anything, if the end of `messages` cannot be located in the log.
    """
    stored_ids = (message.conversation_id for message in reversed(messages) if message.conversation_id)
    conversation = conversation_id or next(stored_ids, None)
    bookmark_index, _ = _find_last_bookmark(messages)
    recent_messages = [wrapped for message in messages[max(bookmark_index, 0) :] for wrapped in _wrap_message(message)]
    return await restoring.rollback_to(fence, replace(_build_history(conversation, messages), messages=recent_messages))


def _rebuild_result(result: Any) -> Any:
    """Convert stored JSON back to the framework's result types, such as images. Other values stay JSON."""
    if isinstance(result, dict) and result.get("kind") == "tool-return" and "return_value" in result:
        return _TOOL_RETURN_ADAPTER.validate_python(result)
    return _CONTENT_ADAPTER.validate_python(result)


# ---- identity -------------------------------------------------------------------------------------------------------


def _find_tool_function(ctx: RunContext[Any], name: str) -> object:
    """Return a tool's underlying function, its name if a FencedToolset tagged it, or None."""
    tool: Any = (getattr(ctx.tool_manager, "tools", None) or {}).get(name)
    if tool is not None and FENCED_NAME_KEY in (tool.tool_def.metadata or {}):
        return tool.tool_def.metadata[FENCED_NAME_KEY]
    while hasattr(tool, "source_tool"):
        tool = tool.source_tool
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "function", None)


def _build_identity(ctx: RunContext[Any], call: ToolCallPart, *, is_renamed: bool) -> CallIdentity:
    """Identify a call by its conversation, its model response, and its position among calls with the same id.

    A response is normally identified by its timestamp. One without a run_id comes from a browser or the application and
    gets a new timestamp on every load, so its position and the preceding user prompt are used instead.
    """
    index, response, ordinal = _locate_call(ctx, call)
    step = _build_timestamp_key(response)
    if response.run_id is None:
        preceding = ctx.messages[:index]
        prompts = [part for message in preceding for part in message.parts if isinstance(part, UserPromptPart)]
        prompt_json = json.dumps([_get_prompt_text(part) for part in prompts[-1:]])
        prompt_digest = hashlib.sha256(prompt_json.encode()).hexdigest()[:32]
        step = f"response {sum(isinstance(message, ModelResponse) for message in preceding)} {prompt_digest}"
    identity = CallIdentity(ctx.conversation_id or "", step, call.tool_call_id, ordinal)
    return _legacy_renamed_identity(identity) if is_renamed else identity


def _build_timestamp_key(response: ModelResponse) -> str:
    return f"{response.timestamp.isoformat()} {response.provider_response_id or ''}"


def _locate_call(ctx: RunContext[Any], call: ToolCallPart) -> tuple[int, ModelResponse, int]:
    """Return (message index, response, position among the response's calls with the same id)."""
    for index in reversed(range(len(ctx.messages))):
        if isinstance(message := ctx.messages[index], ModelResponse):
            candidates = [part for part in message.tool_calls if part.tool_call_id == call.tool_call_id]
            if candidates:
                return index, message, next((i for i, part in enumerate(candidates) if part.args == call.args), 0)
    raise UsageError(f"no message of the run has a tool call with the id {call.tool_call_id!r}")


# ---- reading the history ---------------------------------------------------------------------------------------------


def _build_history(
    conversation: str | None,
    messages: Sequence[ModelMessage],
    tools: Collection[str] | None = None,
    ids: TurnIds | None = None,
) -> History:
    bookmark_index, bookmark = _find_last_bookmark(messages)
    after_bookmark = [part for message in messages[bookmark_index + 1 :] for part in message.parts]
    denials = [part for part in after_bookmark if isinstance(part, ToolReturnPart) and part.outcome == "denied"]
    calls = [part for message in messages for part in message.parts if isinstance(part, ToolCallPart)]
    ends_with_prompt = any(isinstance(part, UserPromptPart) for message in messages[-1:] for part in message.parts)
    return History(
        conversation,
        bookmark,
        answered=[(part.tool_call_id, part.tool_name or "") for part in after_bookmark if _is_result(part)],
        said=[text for message in messages for part in message.parts for text in _list_texts(part)],
        tool_call_ids={call.tool_call_id for call in calls},
        tools=tools,
        unanswered=_find_unanswered_calls(messages),
        successes=[call_id for message in messages for call_id in (message.metadata or {}).get(_SUCCESSES_KEY, ())],
        turn=_find_turn(messages, ids),
        inserts_earlier_calls=ends_with_prompt,
        bypassed={denial.tool_call_id for denial in denials},
        list_calls=lambda: [(call.tool_call_id, call.tool_name) for call in calls],
    )


def _find_turn(messages: Sequence[ModelMessage], ids: TurnIds | None) -> Turn | None:
    wrapped = [part for message in messages for part in _wrap_message(message)]
    return find_current_turn(wrapped, ContentReader(_get_text, _list_attachments), ids)


def _get_text(item: ModelResponse | UserPromptPart) -> str:
    return _get_prompt_text(item) if isinstance(item, UserPromptPart) else item.text or ""


def _list_attachments(part: UserPromptPart) -> list[Any]:
    return [item for item in _to_list(part.content) if not isinstance(item, str | CachePoint)]


def _list_results(messages: Sequence[ModelMessage], tool_call_id: str) -> list[Any]:
    results = [part for message in messages for part in message.parts if _is_result(part)]
    return [result.content for result in results if result.tool_call_id == tool_call_id]


def _wrap_message(message: ModelMessage) -> list[Message[Any]]:
    """Convert a response, or each part of a request, to the framework-independent `Message`."""
    if isinstance(message, ModelResponse):
        kind = MessageKind.RESTORED if _is_restored(message) else MessageKind.MODEL
        calls = [AskedCall(call.tool_call_id, call.tool_name, {}) for call in message.tool_calls]
        return [Message(kind, message, calls)]
    parts: list[Message[Any]] = []
    for part in message.parts:
        if isinstance(part, UserPromptPart):
            parts.append(Message(history_rules.classify_text(MessageKind.USER, _get_prompt_text(part)), part))
        elif isinstance(part, ToolReturnPart | RetryPromptPart):
            parts.append(Message(MessageKind.ANSWER, part, answers=part.tool_call_id))
        else:
            parts.append(Message(MessageKind.OTHER, part))
    return parts


def _is_restored(message: ModelMessage) -> bool:
    return _RESTORED_KEY in (message.metadata or {})


def _find_last_bookmark(messages: Sequence[ModelMessage]) -> tuple[int, str | None]:
    for index in reversed(range(len(messages))):
        if bookmark := (messages[index].metadata or {}).get(BOOKMARK):
            return index, bookmark
    return -1, None


def _ends_turn(response: ModelResponse, outgoing: ModelRequestContext) -> bool:
    output_tools = {tool.name for tool in outgoing.model_request_parameters.output_tools}
    return all(call.tool_name in output_tools for call in response.tool_calls)


def _is_result(part: Any) -> TypeGuard[ToolReturnPart | RetryPromptPart]:
    return isinstance(part, ToolReturnPart | RetryPromptPart) and not _is_placeholder(part)


def _is_placeholder(part: Any) -> bool:
    """Detect the result generated for an interrupted call, which says nothing about the call's effect."""
    return isinstance(part, ToolReturnPart) and part.outcome == "interrupted"


def _replace_message(
    index: int, new: ModelMessage, messages: list[ModelMessage], outgoing: ModelRequestContext
) -> None:
    old = messages[index]
    messages[index] = new
    outgoing.messages = [new if message is old else message for message in outgoing.messages]


def _set_metadata(name: str, value: object, message: ModelMessage) -> None:
    if value:
        message.metadata = {**(message.metadata or {}), name: value}


def _list_texts(part: Any) -> list[str]:
    """Return the part's strings that could contain a notice."""
    if not isinstance(part, UserPromptPart | ToolReturnPart | RetryPromptPart):
        return []
    content = part.content
    if isinstance(content, dict):
        content = content.get(_NOTICE_FIELD)
    return [item for item in _to_list(content) if isinstance(item, str)]


def _to_list(content: Any) -> list[Any]:
    return list(content) if isinstance(content, list | tuple) else [content]


def _get_prompt_text(part: UserPromptPart) -> str:
    if isinstance(part.content, str):
        return part.content
    return "\n".join(item for item in part.content if isinstance(item, str))


# ---- filling in lost results -----------------------------------------------------------------------------------------


def _find_last_response_index(messages: Sequence[ModelMessage]) -> int:
    return max((index for index, message in enumerate(messages) if isinstance(message, ModelResponse)), default=0)


def _find_unanswered_calls(messages: Sequence[ModelMessage]) -> list[AskedCall]:
    """Return the last response's calls that have no result. The model has already seen placeholders for older ones."""
    calls = []
    for message in messages[_find_last_response_index(messages) :]:
        for part in message.parts:
            if isinstance(part, ToolCallPart):
                calls.append(AskedCall(part.tool_call_id, part.tool_name, part.args_as_dict()))
            elif _is_result(part):
                answered = next((call for call in calls if call.tool_call_id == part.tool_call_id), None)
                calls = [call for call in calls if call is not answered]
    return calls


def _insert_results(
    response_index: int, results: Sequence[Any], messages: list[ModelMessage], outgoing: ModelRequestContext
) -> None:
    """Add results to the request that follows a response, after its existing results, and drop its placeholders."""
    request = messages[response_index + 1]
    assert isinstance(request, ModelRequest)
    parts = [part for part in request.parts if not _is_placeholder(part)]
    end = max((index + 1 for index, part in enumerate(parts) if _is_result(part)), default=0)
    parts[end:end] = results
    _replace_message(response_index + 1, replace(request, parts=parts), messages, outgoing)


def _reapply_results(messages: list[ModelMessage], outgoing: ModelRequestContext) -> None:
    """Repeat earlier edits of `_fill_in_results` from metadata, wherever the same calls are unanswered again."""
    for index, message in enumerate(messages):
        stored = (message.metadata or {}).get(_FILLED_RESULTS_KEY)
        if not isinstance(stored, str):
            continue
        requests = ModelMessagesTypeAdapter.validate_json(stored)
        # A message from a browser is untrusted, and could contain the URL of a private file.
        if message.run_id is None:
            requests = sanitize_messages(requests)
        results = [part for request in requests for part in request.parts if isinstance(part, ToolReturnPart)]
        ids = [result.tool_call_id for result in results]
        candidate_indexes = [i for i in range(index) if _has_call(messages[i], ids)]
        # The call was trimmed from the history.
        if not candidate_indexes:
            continue
        response_index = candidate_indexes[-1]
        response_and_next_request = messages[response_index : response_index + 2]
        if ids == [call.tool_call_id for call in _find_unanswered_calls(response_and_next_request)]:
            _insert_results(response_index, results, messages, outgoing)


def _has_call(message: ModelMessage, tool_call_ids: Collection[str]) -> bool:
    return any(isinstance(part, ToolCallPart) and part.tool_call_id in tool_call_ids for part in message.parts)


# ---- notices ---------------------------------------------------------------------------------------------------------


def _reapply_notices(messages: list[ModelMessage], outgoing: ModelRequestContext) -> None:
    """Reinsert notices from response metadata. Browsers and resumed runs do not persist the edited request."""
    request_index = None
    for index, message in enumerate(messages):
        if isinstance(message, ModelRequest):
            if not _is_restored(message):
                request_index = index
            continue
        notice = (message.metadata or {}).get(_NOTICE_KEY)
        if request_index is None or not isinstance(notice, str):
            continue
        if not any(notice in text for part in messages[request_index].parts for text in _list_texts(part)):
            _add_notice(request_index, notice, messages, outgoing)


def _add_notice(index: int, notice: str, messages: list[ModelMessage], outgoing: ModelRequestContext) -> None:
    """Append the notice to the last prompt or tool result in `messages[index]`, or else add it as a prompt."""
    old = messages[index]
    assert isinstance(old, ModelRequest)
    parts = [Message[Any](_classify_part(part), part) for part in old.parts]
    parts.append(Message(MessageKind.NOTE, UserPromptPart(notice), note=notice))
    unused_bridge = parts[-1]  # a required filler message, which is never inserted within a single request
    new = replace(old, parts=[_unwrap_with_notice(part) for part in ordering.arrange_messages(parts, unused_bridge)])
    _replace_message(index, new, messages, outgoing)


def _classify_part(part: Any) -> MessageKind:
    if isinstance(part, UserPromptPart):
        return MessageKind.USER
    # ToolReturnPart subclasses and validation retries have strictly typed content, so they cannot carry a notice.
    if type(part) is ToolReturnPart or (isinstance(part, RetryPromptPart) and isinstance(part.content, str)):
        return MessageKind.ANSWER
    return MessageKind.OTHER


def _unwrap_with_notice(message: Message[Any]) -> Any:
    """Return the framework's part, with the message's notice appended to its content."""
    part = message.item
    notice = message.note
    if not notice or message.kind is MessageKind.NOTE:
        return part
    if isinstance(part.content, str):
        return replace(part, content=history_rules.append_notice(part.content, notice))
    if isinstance(part.content, dict):
        return replace(part, content={**part.content, _NOTICE_FIELD: notice})
    return replace(part, content=[*_to_list(part.content), notice])


# ---- restored calls -------------------------------------------------------------------------------------------------


async def _replay_through_hooks(call: MissedCall, ctx: RunContext[Any]) -> Any:
    """Run the call through all toolsets and capabilities, with the tool's function returning the recorded result.

    Validation is skipped because unlogged arguments are unavailable, and approval because the call has already run.
    """
    manager: Any = ctx.tool_manager
    call_part = ToolCallPart(call.name, dict(call.arguments), call.tool_call_id)
    context = replace(ctx, tool_name=call.name, tool_call_id=call.tool_call_id, tool_call_approved=True)
    validated = ValidatedToolCall(
        call_part, manager.tools[call.name], context, args_valid=True, validated_args=dict(call.arguments)
    )
    result = _rebuild_result(call.answer) if isinstance(call.answer, dict | list) else call.answer
    with recorded_result.replay_result(call.tool, result):
        return await manager.execute_tool_call(validated, wrap_validation_errors=False)


def _build_call_messages(
    call: MissedCall, result: ToolReturnPart, ctx: RunContext[Any], instructions: str | None
) -> list[ModelMessage]:
    run_fields: dict[str, Any] = {"run_id": ctx.run_id, "conversation_id": ctx.conversation_id}
    call_part = ToolCallPart(call.name, dict(call.arguments), call.tool_call_id)
    call_message = ModelResponse([call_part], metadata={_RESTORED_KEY: True}, **run_fields)
    _store_successes([call], call_message)
    result_message = ModelRequest([result], instructions=instructions, metadata={_RESTORED_KEY: True}, **run_fields)
    return [call_message, result_message]


def _insert_before_prompt(calls: list[ModelMessage], ctx: RunContext[Any], outgoing: ModelRequestContext) -> None:
    """Split the newest request before the user's prompt, and put the calls of earlier turns between its halves.

    Two fixed texts, OPENING and CLOSING, tell the model where the earlier calls start and end.
    """
    old = ctx.messages[-1]
    assert isinstance(old, ModelRequest)
    index = max(index for index, part in enumerate(old.parts) if isinstance(part, UserPromptPart))
    run_fields: dict[str, Any] = {"run_id": ctx.run_id, "conversation_id": ctx.conversation_id}
    opening = replace(old, parts=[*old.parts[:index], UserPromptPart(history_rules.OPENING)])
    closing = ModelResponse([TextPart(history_rules.CLOSING)], metadata={_RESTORED_KEY: True}, **run_fields)
    new = [opening, *calls, closing, replace(old, parts=old.parts[index:])]
    ctx.messages[-1:] = new
    sent: list[ModelMessage] = []
    for message in outgoing.messages:
        sent += new if message is old else [message]
    outgoing.messages = sent


def _store_successes(restored: Sequence[MissedCall], response: ModelMessage) -> None:
    _set_metadata(_SUCCESSES_KEY, [call.call_id for call in restored if call.error is None], response)


def _legacy_renamed_identity(identity: CallIdentity) -> CallIdentity:
    """Preserve the call_ids of 0.2.0, which treated a renamed tool as a function called inside an unfenced tool."""
    return CallIdentity(identity.call_id, "beside", "inside")  # the fixed id parts of such a call


def _legacy_list_identities(ctx: RunContext[Any], call: ToolCallPart, *, is_renamed: bool) -> Iterable[CallIdentity]:
    """Return the call's identity in 0.2.0 if that differs. That version identified every response by its timestamp."""
    _, response, ordinal = _locate_call(ctx, call)
    identity = CallIdentity(ctx.conversation_id or "", _build_timestamp_key(response), call.tool_call_id, ordinal)
    identities = [identity] if response.run_id is None else []
    return map(_legacy_renamed_identity, identities) if is_renamed else identities
