"""Adapter for Pydantic AI agents.

`FenceCapability` runs each tool call through `Fence.around`. Before each model request it also *restores* the history:
it adds logged calls and results that are missing, e.g. after a crash, and a text notice about rollbacks. A *bookmark*
in the message metadata records how far the history is up to date.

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
from collections.abc import Awaitable, Callable, Collection, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeGuard

from pydantic import TypeAdapter

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, MissedCall, ModelCall
from epochfence.agents.fence import Fence
from epochfence.agents.framework_tools import FENCED_AS, requested, unknown_tool
from epochfence.agents.history import recorded_answer
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.history.rules import AskedCall, ContentReader, Message, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, is_exclusive, turn_of_messages
from epochfence.agents.restoring import BOOKMARK, History, Restore, Restored
from epochfence.agents.tool_options import FencedTool, tool_of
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

_ADDED = "epochfence_restored"
_NOTE = "epochfence_note"
"""Response metadata: the notice that the model saw before this response."""
_IN_PLACE = "epochfence_in_place"
"""Metadata on a new message: the results that were inserted into an older message."""
_SUCCESSES = "epochfence_successes"
"""Response metadata: the call_ids of its calls that were restored as successful.

The bookmark is not enough, because the framework merges consecutive requests and drops their metadata.
"""
_NOTE_KEY = "note_from_the_program"
_ASKS = (ApprovalRequired, CallDeferred)
_FOR_THE_FRAMEWORK = (ModelRetry, SkipToolExecution, ToolFailed, ToolFailedError, ToolRetryError)
_RETURNED: TypeAdapter[Any] = TypeAdapter(ToolReturn)
_CONTENT: TypeAdapter[Any] = TypeAdapter(ToolReturnContent)


class FenceCapability(AbstractCapability[Any]):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced.

    Before each model request, it adds calls missing from the history and reports rollbacks. `restore="notes"` adds the
    calls as text, and `restore="nothing"` leaves the history unchanged.

    To identify a run's turn, set both `turn` and `after`, and optionally `exclusive`, in its `metadata`.
    """

    _run: ExclusiveRun | None = None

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
        own = copy(self)
        own._run = ExclusiveRun()
        return own

    def _read_ids(self, ctx: RunContext[Any]) -> TurnIds | None:
        return TurnIds.of_run(ctx.metadata, ctx.run_id, self._run)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """Allow a new prompt after a crash in a fenced tool.

        The framework rejects a prompt that follows unanswered calls, unless their response is marked as interrupted.
        """
        if await self._follows_a_crash(ctx):
            ctx.messages[-1] = replace(ctx.messages[-1], state="interrupted")
        return await handler()

    async def _follows_a_crash(self, ctx: RunContext[Any]) -> bool:
        """Whether a new prompt follows a response with a call that may have had an effect."""
        if self._restore == "nothing" or ctx.prompt is None or ctx.conversation_id is None:
            return False
        unanswered = _unanswered(ctx.messages[-1:])
        if not unanswered:
            return False
        calls = await self._fence.calls_of(ctx.conversation_id)
        standing = [AskedCall(call.tool_call_id, call.name, call.arguments) for call in calls if call.stands]
        return any(history_rules.is_same_call(asked, logged) for asked in unanswered for logged in standing)

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: ToolDefinition, args: dict[str, Any], handler: Any
    ) -> Any:
        """Run a tool call through the fence, unless a recorded result is being replayed."""
        if recorded_answer.RECORDED.get() is not None:
            return await handler(args)
        tool = self._fence.tool_of(_function_of(ctx, call.tool_name))
        identity = partial(_identity_of, ctx, call)
        earlier = partial(_released_identities, ctx, call)
        is_renamed = tool is not None and tool.function.__name__ != call.tool_name
        asked = ModelCall(
            (lambda: _of_renamed(identity())) if is_renamed else identity,
            call.tool_name,
            call.tool_call_id,
            args,
            tool=tool,
            asks=_ASKS,
            rebuild=_as_returned,
            earlier=(lambda: map(_of_renamed, earlier())) if is_renamed else earlier,
            conversation=lambda: ctx.conversation_id,
            turn=lambda: _turn_of(ctx.messages, self._read_ids(ctx)),
            exclusive_run=self._run,
        )
        try:
            return await self._fence.around(asked, lambda: handler(args))
        except NotDone as error:
            if error.is_without_effect and isinstance(error.__cause__, _FOR_THE_FRAMEWORK):
                raise error.__cause__ from None
            raise ToolFailed(str(error)) from error.__cause__

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: ModelRequestContext, handler: Any
    ) -> ModelResponse:
        """Restore the history, then call the model. This hook runs before history processors trim the messages."""
        newest = ctx.messages[-1]
        # The model is continuing a paused response.
        if not isinstance(newest, ModelRequest):
            return await handler(request_context)
        _put_back_answers(ctx.messages, request_context)
        _put_back_notes(ctx.messages, request_context)
        tools = {tool.name for tool in request_context.model_request_parameters.function_tools}
        history = _history_of(ctx.conversation_id, ctx.messages, tools, self._read_ids(ctx))
        # If the last response came from another run, this is the run's first model request.
        if ctx.messages[_newest_response(ctx.messages)].run_id != ctx.run_id:
            history = replace(history, answers_to=partial(_answers_to, ctx.messages), begins_run=True)
        found = await restoring.restored(self._fence, history, self._restore)

        in_place = await self._answer_in_place(history.unanswered, found, ctx, request_context)
        earlier: list[ModelMessage] = []
        added: list[ModelMessage] = []
        for call in found.calls:
            messages = earlier if call.is_earlier else added
            messages += _messages_for(call, await self._answer_to(call, found, ctx), ctx, newest.instructions)
        if earlier:
            _insert_before_prompt(earlier, ctx, request_context)
        if found.note:
            _add_note(len(ctx.messages) - 1, found.note, ctx.messages, request_context)
        request_context.messages = [*request_context.messages, *added]
        ctx.messages.extend(added)
        _store(BOOKMARK, found.bookmark, ctx.messages[-1])
        _store(_IN_PLACE, in_place, ctx.messages[-1])

        # A UI adapter sends the response's metadata to the browser, but not restored messages. If there are any, a
        # bookmark on the response would wrongly mark the browser's history as up to date.
        has_added = any(one.run_id == ctx.run_id and _ADDED in (one.metadata or {}) for one in ctx.messages)
        response: ModelResponse = await handler(request_context)
        _store(_NOTE, found.note, response)
        _store(_IN_PLACE, in_place, response)
        if not has_added:
            _store(BOOKMARK, found.bookmark, response)
        if self._restore != "nothing" and _is_final(response, request_context):
            await restoring.end_turn(self._fence, history, found.bookmark, reply=response.text or "")
        return response

    async def _answer_in_place(
        self, unanswered: Sequence[AskedCall], found: Restored, ctx: RunContext[Any], request: ModelRequestContext
    ) -> str | None:
        """If a lost result was recovered, complete the last response's open calls and return their results as JSON."""
        if not found.in_place:
            return None
        answers = []
        for asked, call in found.for_each(unanswered):
            if call is None:
                text = history_rules.stand_in()
                answers.append(ToolReturnPart(asked.name, text, asked.tool_call_id, outcome="interrupted"))
            else:
                answers.append(await self._answer_to(call, found, ctx))
        at = _newest_response(ctx.messages)
        _insert_answers(at, answers, ctx.messages, request)
        response = replace(ctx.messages[at])
        _store_successes(found.in_place, response)
        _exchange(at, response, ctx.messages, request)
        for_a_browser = [replace(answer, metadata=None) for answer in answers]
        return ModelMessagesTypeAdapter.dump_json([ModelRequest(for_a_browser)]).decode()

    async def _answer_to(self, call: MissedCall, found: Restored, ctx: RunContext[Any]) -> ToolReturnPart:
        """Build a restored call's result. `ToolReturn.content` is merged in, to keep it out of the user role."""
        part = partial(ToolReturnPart, call.name, tool_call_id=call.tool_call_id)
        if call.error is not None:
            return part(str(call.error), outcome="failed")
        tool = self._fence.tool_of(_shown_function_of(ctx, call.name))
        # If the name now refers to a different function, replaying would actually execute it.
        if tool is None or tool.name != call.tool:
            return part(found.left_out(call))
        try:
            answer = await _through_the_hooks(call, ctx)
        except Exception as error:  # noqa: BLE001 - a hook may raise anything
            restoring.warn_of_failed_hook(call, error)
            return part(found.left_out(call))
        if not isinstance(answer, ToolReturn):
            return part(answer)
        if not answer.content:
            return part(answer.return_value, metadata=answer.metadata)
        return part([*_items_of(answer.return_value), *_items_of(answer.content)], metadata=answer.metadata)


@dataclass
class FencedToolset(WrapperToolset[Any]):
    """Returned by `fenced(name=…)(toolset)`. Fences the named tool and passes the others through."""

    tool_name: str
    request: Callable[..., Awaitable[Any]]

    @property
    def __fenced__(self) -> FencedTool | None:
        return tool_of(self.request)

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        """Return the tools, tagging the fenced one in its metadata. Raises UsageError if it is missing."""
        tools = dict(await self.wrapped.get_tools(ctx))
        if self.tool_name not in tools:
            raise unknown_tool(self.tool_name, tools)
        tool = tools[self.tool_name]
        metadata = {**(tool.tool_def.metadata or {}), FENCED_AS: self.tool_name}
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
        return await requested(self.request, tool_args, send)


async def rollback_to(
    fence: Fence, messages: Sequence[ModelMessage], *, conversation_id: str | None = None
) -> TakenBack:
    """Roll back the calls made after `messages`, an earlier state of the history, and return a report.

    Raises UsageError, without undoing anything, if the end of `messages` cannot be located in the log.
    """
    named = conversation_id or next((one.conversation_id for one in reversed(messages) if one.conversation_id), None)
    marked = max((at for at, one in enumerate(messages) if (one.metadata or {}).get(BOOKMARK)), default=0)
    since = [translated for message in messages[marked:] for translated in _translated(message)]
    return await restoring.rollback_to(fence, replace(_history_of(named, messages), messages=since))


def _as_returned(answer: Any) -> Any:
    """Convert stored JSON back to the framework's result types, such as images. Other values stay JSON."""
    if isinstance(answer, dict) and answer.get("kind") == "tool-return" and "return_value" in answer:
        return _RETURNED.validate_python(answer)
    return _CONTENT.validate_python(answer)


# ---- identity -------------------------------------------------------------------------------------------------------


def _function_of(ctx: RunContext[Any], name: str) -> object:
    return _shown_function_of(ctx, name) or name


def _shown_function_of(ctx: RunContext[Any], name: str) -> object:
    """Return a tool's underlying function, its name if a FencedToolset tagged it, or None."""
    tool: Any = (getattr(ctx.tool_manager, "tools", None) or {}).get(name)
    if tool is not None and FENCED_AS in (tool.tool_def.metadata or {}):
        return tool.tool_def.metadata[FENCED_AS]
    while hasattr(tool, "source_tool"):
        tool = tool.source_tool
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "function", None)


def _of_renamed(identity: CallIdentity) -> CallIdentity:
    """Preserve the call_ids of 0.2.0, which treated a renamed tool as a function called inside an unfenced tool."""
    return CallIdentity(identity.call_id, "beside", "inside")


def _identity_of(ctx: RunContext[Any], call: ToolCallPart) -> CallIdentity:
    """Identify a call by its conversation, its model response, and its position among calls with the same id.

    A response is normally identified by its timestamp. One without a run_id comes from a browser or the application and
    gets a new timestamp on every load, so its position and the preceding user prompt are used instead.
    """
    at, response, ordinal = _response_with(ctx, call)
    step = _time_of(response)
    if not _is_from_a_run(response):
        before = ctx.messages[:at]
        prompts = [part for message in before for part in message.parts if isinstance(part, UserPromptPart)]
        words = hashlib.sha256(json.dumps([_text_of(part) for part in prompts[-1:]]).encode()).hexdigest()[:32]
        step = f"response {sum(isinstance(message, ModelResponse) for message in before)} {words}"
    return CallIdentity(ctx.conversation_id or "", step, call.tool_call_id, ordinal)


def _released_identities(ctx: RunContext[Any], call: ToolCallPart) -> list[CallIdentity]:
    """Version 0.2.0 identified every response by its timestamp."""
    _, response, ordinal = _response_with(ctx, call)
    identity = CallIdentity(ctx.conversation_id or "", _time_of(response), call.tool_call_id, ordinal)
    if _is_from_a_run(response):
        return []
    return [identity]


def _is_from_a_run(response: ModelResponse) -> bool:
    return response.run_id is not None


def _time_of(response: ModelResponse) -> str:
    return f"{response.timestamp.isoformat()} {response.provider_response_id or ''}"


def _response_with(ctx: RunContext[Any], call: ToolCallPart) -> tuple[int, ModelResponse, int]:
    """Return (message index, response, position among the response's calls with the same id)."""
    for at in reversed(range(len(ctx.messages))):
        if isinstance(message := ctx.messages[at], ModelResponse):
            same = [part for part in message.tool_calls if part.tool_call_id == call.tool_call_id]
            if same:
                return at, message, next((number for number, part in enumerate(same) if part.args == call.args), 0)
    raise UsageError(f"no message of the run has a tool call with the id {call.tool_call_id!r}")


# ---- reading the history ---------------------------------------------------------------------------------------------


def _history_of(
    conversation: str | None,
    messages: Sequence[ModelMessage],
    tools: Collection[str] | None = None,
    ids: TurnIds | None = None,
) -> History:
    marks = [(at, mark) for at, one in enumerate(messages) if (mark := (one.metadata or {}).get(BOOKMARK))]
    at, bookmark = marks[-1] if marks else (-1, None)
    parts = [part for message in messages[at + 1 :] for part in message.parts]
    answered = [(part.tool_call_id, part.tool_name or "") for part in parts if _is_answer(part)]
    said = [text for message in messages for part in message.parts for text in _texts_in(part)]
    calls = [part for message in messages for part in message.parts if isinstance(part, ToolCallPart)]
    used = {call.tool_call_id for call in calls}
    successes = [call_id for message in messages for call_id in (message.metadata or {}).get(_SUCCESSES, ())]
    ends_with_prompt = any(isinstance(part, UserPromptPart) for message in messages[-1:] for part in message.parts)
    return History(
        conversation,
        bookmark,
        answered,
        said,
        used,
        tools,
        _unanswered(messages),
        successes=successes,
        turn=_turn_of(messages, ids),
        inserts_earlier_calls=ends_with_prompt,
        bypassed={part.tool_call_id for part in parts if isinstance(part, ToolReturnPart) and part.outcome == "denied"},
        list_calls=lambda: [(call.tool_call_id, call.tool_name) for call in calls],
    )


def _turn_of(messages: Sequence[ModelMessage], ids: TurnIds | None) -> Turn | None:
    translated = [part for message in messages for part in _translated(message)]
    return turn_of_messages(translated, ContentReader(_said_in, _attachments_of), ids)


def _said_in(item: ModelResponse | UserPromptPart) -> str:
    return _text_of(item) if isinstance(item, UserPromptPart) else item.text or ""


def _attachments_of(part: UserPromptPart) -> list[Any]:
    return [item for item in _items_of(part.content) if not isinstance(item, str | CachePoint)]


def _answers_to(messages: Sequence[ModelMessage], tool_call_id: str) -> list[Any]:
    answers = [part for message in messages for part in message.parts if _is_answer(part)]
    return [answer.content for answer in answers if answer.tool_call_id == tool_call_id]


def _translated(message: ModelMessage) -> list[Message[Any]]:
    """Convert a response, or each part of a request, to the framework-independent `Message`."""
    if isinstance(message, ModelResponse):
        kind = MessageKind.RESTORED if _ADDED in (message.metadata or {}) else MessageKind.MODEL
        calls = [AskedCall(call.tool_call_id, call.tool_name, {}) for call in message.tool_calls]
        return [Message(kind, message, calls)]
    parts: list[Message[Any]] = []
    for part in message.parts:
        if isinstance(part, UserPromptPart):
            parts.append(Message(history_rules.kind_of_text(MessageKind.USER, _text_of(part)), part))
        elif isinstance(part, ToolReturnPart | RetryPromptPart):
            parts.append(Message(MessageKind.ANSWER, part, answers=part.tool_call_id))
        else:
            parts.append(Message(MessageKind.OTHER, part))
    return parts


def _is_final(response: ModelResponse, request_context: ModelRequestContext) -> bool:
    outputs = {tool.name for tool in request_context.model_request_parameters.output_tools}
    return all(call.tool_name in outputs for call in response.tool_calls)


def _is_answer(part: Any) -> TypeGuard[ToolReturnPart | RetryPromptPart]:
    return isinstance(part, ToolReturnPart | RetryPromptPart) and not _is_stand_in(part)


def _is_stand_in(part: Any) -> bool:
    """Detect the result generated for an interrupted call, which says nothing about the call's effect."""
    return isinstance(part, ToolReturnPart) and part.outcome == "interrupted"


def _exchange(at: int, new: ModelMessage, messages: list[ModelMessage], request_context: ModelRequestContext) -> None:
    """Replace `messages[index]` in both the run's history and the outgoing request."""
    old = messages[at]
    messages[at] = new
    request_context.messages = [new if message is old else message for message in request_context.messages]


def _store(name: str, value: object, message: ModelMessage) -> None:
    if value:
        message.metadata = {**(message.metadata or {}), name: value}


def _texts_in(part: Any) -> list[str]:
    """Return the part's strings that could contain a notice."""
    if not isinstance(part, UserPromptPart | ToolReturnPart | RetryPromptPart):
        return []
    content = part.content
    if isinstance(content, dict):
        content = content.get(_NOTE_KEY)
    return [item for item in _items_of(content) if isinstance(item, str)]


def _items_of(content: Any) -> list[Any]:
    if isinstance(content, list | tuple):
        return list(content)
    return [content]


def _text_of(part: UserPromptPart) -> str:
    if isinstance(part.content, str):
        return part.content
    return "\n".join(item for item in part.content if isinstance(item, str))


# ---- filling in lost results -----------------------------------------------------------------------------------------


def _newest_response(messages: Sequence[ModelMessage]) -> int:
    return max((at for at, message in enumerate(messages) if isinstance(message, ModelResponse)), default=0)


def _unanswered(messages: Sequence[ModelMessage]) -> list[AskedCall]:
    """Return the last response's calls that have no result. The model has already seen placeholders for older ones."""
    calls = []
    for message in messages[_newest_response(messages) :]:
        for part in message.parts:
            if isinstance(part, ToolCallPart):
                calls.append(AskedCall(part.tool_call_id, part.tool_name, part.args_as_dict()))
            elif _is_answer(part):
                answered = next((call for call in calls if call.tool_call_id == part.tool_call_id), None)
                calls = [call for call in calls if call is not answered]
    return calls


def _insert_answers(
    response_at: int, answers: Sequence[Any], messages: list[ModelMessage], request_context: ModelRequestContext
) -> None:
    """Add results to the request that follows a response, after its existing results, and drop its placeholders."""
    request = messages[response_at + 1]
    assert isinstance(request, ModelRequest)
    parts = [part for part in request.parts if not _is_stand_in(part)]
    end = max((at + 1 for at, part in enumerate(parts) if _is_answer(part)), default=0)
    parts[end:end] = answers
    _exchange(response_at + 1, replace(request, parts=parts), messages, request_context)


def _put_back_answers(messages: list[ModelMessage], request_context: ModelRequestContext) -> None:
    """Reinsert filled-in results from metadata.

    Browsers, and applications that store only `new_messages()`, do not persist edits to older messages.
    """
    for at, message in enumerate(messages):
        stored = (message.metadata or {}).get(_IN_PLACE)
        if not isinstance(stored, str):
            continue
        requests = ModelMessagesTypeAdapter.validate_json(stored)
        # A message from a browser is untrusted, and could contain the URL of a private file.
        if message.run_id is None:
            requests = sanitize_messages(requests)
        answers = [part for request in requests for part in request.parts if isinstance(part, ToolReturnPart)]
        ids = [answer.tool_call_id for answer in answers]
        asking = [earlier for earlier in range(at) if _has_call(messages[earlier], ids)]
        # The call was trimmed from the history.
        if not asking:
            continue
        response_at = asking[-1]
        if ids == [call.tool_call_id for call in _unanswered(messages[response_at : response_at + 2])]:
            _insert_answers(response_at, answers, messages, request_context)


def _has_call(message: ModelMessage, tool_call_ids: Collection[str]) -> bool:
    return any(isinstance(part, ToolCallPart) and part.tool_call_id in tool_call_ids for part in message.parts)


# ---- notices ---------------------------------------------------------------------------------------------------------


def _put_back_notes(messages: list[ModelMessage], request_context: ModelRequestContext) -> None:
    """Reinsert notices from response metadata. Browsers and resumed runs do not persist the edited request."""
    request_at = None
    for at, message in enumerate(messages):
        if isinstance(message, ModelRequest):
            if _ADDED not in (message.metadata or {}):
                request_at = at
            continue
        note = (message.metadata or {}).get(_NOTE)
        if request_at is None or not isinstance(note, str):
            continue
        if not any(note in text for part in messages[request_at].parts for text in _texts_in(part)):
            _add_note(request_at, note, messages, request_context)


def _add_note(at: int, note: str, messages: list[ModelMessage], request_context: ModelRequestContext) -> None:
    old = messages[at]
    assert isinstance(old, ModelRequest)
    parts = [history_rules.Message[Any](_kind_of(part), part) for part in old.parts]
    parts.append(history_rules.Message(MessageKind.NOTE, UserPromptPart(note), note=note))
    new = replace(old, parts=[_part_of(part) for part in history_rules.arranged(parts, parts[-1])])
    _exchange(at, new, messages, request_context)


def _kind_of(part: Any) -> MessageKind:
    if isinstance(part, UserPromptPart):
        return MessageKind.USER
    # ToolReturnPart subclasses and validation retries have strictly typed content, so they cannot carry a notice.
    if type(part) is ToolReturnPart or (isinstance(part, RetryPromptPart) and isinstance(part.content, str)):
        return MessageKind.ANSWER
    return MessageKind.OTHER


def _part_of(message: history_rules.Message[Any]) -> Any:
    """Return the framework's part, with the message's notice appended to its content."""
    part = message.item
    note = message.note
    if not note or message.kind is MessageKind.NOTE:
        return part
    if isinstance(part.content, str):
        return replace(part, content=history_rules.with_note(part.content, note))
    if isinstance(part.content, dict):
        return replace(part, content={**part.content, _NOTE_KEY: note})
    if isinstance(part.content, list | tuple):
        return replace(part, content=[*part.content, note])
    return replace(part, content=[part.content, note])


# ---- restored calls -------------------------------------------------------------------------------------------------


async def _through_the_hooks(call: MissedCall, ctx: RunContext[Any]) -> Any:
    """Run the call through all toolsets and capabilities, with the tool's function returning the recorded result.

    Validation is skipped because unlogged arguments are unavailable, and approval because the call has already run.
    """
    manager: Any = ctx.tool_manager
    asked = ToolCallPart(call.name, dict(call.arguments), call.tool_call_id)
    context = replace(ctx, tool_name=call.name, tool_call_id=call.tool_call_id, tool_call_approved=True)
    validated = ValidatedToolCall(asked, manager.tools[call.name], context, True, dict(call.arguments))
    answer = _as_returned(call.answer) if isinstance(call.answer, dict | list) else call.answer
    with recorded_answer.answering(call.tool, answer):
        return await manager.execute_tool_call(validated, wrap_validation_errors=False)


def _messages_for(
    call: MissedCall, answer: ToolReturnPart, ctx: RunContext[Any], instructions: str | None
) -> list[ModelMessage]:
    run: dict[str, Any] = {"run_id": ctx.run_id, "conversation_id": ctx.conversation_id}
    asked = ModelResponse(
        [ToolCallPart(call.name, dict(call.arguments), call.tool_call_id)], metadata={_ADDED: True}, **run
    )
    _store_successes([call], asked)
    answered = ModelRequest([answer], instructions=instructions, metadata={_ADDED: True}, **run)
    return [asked, answered]


def _insert_before_prompt(
    calls: list[ModelMessage], ctx: RunContext[Any], request_context: ModelRequestContext
) -> None:
    """Split the newest request before the user's prompt, and put the calls of earlier turns between its halves."""
    old = ctx.messages[-1]
    assert isinstance(old, ModelRequest)
    at = max(at for at, part in enumerate(old.parts) if isinstance(part, UserPromptPart))
    run: dict[str, Any] = {"run_id": ctx.run_id, "conversation_id": ctx.conversation_id}
    opening = replace(old, parts=[*old.parts[:at], UserPromptPart(history_rules.OPENING)])
    closing = ModelResponse([TextPart(history_rules.CLOSING)], metadata={_ADDED: True}, **run)
    new = [opening, *calls, closing, replace(old, parts=old.parts[at:])]
    ctx.messages[-1:] = new
    sent: list[ModelMessage] = []
    for message in request_context.messages:
        sent += new if message is old else [message]
    request_context.messages = sent


def _store_successes(restored: Sequence[MissedCall], response: ModelMessage) -> None:
    _store(_SUCCESSES, [call.call_id for call in restored if call.error is None], response)
