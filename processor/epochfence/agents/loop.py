"""Adapter for a hand-written tool loop on a provider's SDK. The application keeps its own loop, client and messages.

If the application crashes after a booking but before storing its result, the model would book again. The log still has
the call, so it can be put back into the messages. Create a `ToolLoop` per user message, and call:

1. `restore` before each model request, to add what the messages are missing;
2. `call` for each tool call in the model's reply;
3. `end_turn` after the final reply.

See docs/frameworks/tool-loop.md for a complete loop.
"""

import inspect
import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal, NamedTuple

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity
from epochfence.agents.adapter_hints import warn_if_not_fence, warn_if_not_functions, warn_if_wrong_messages
from epochfence.agents.fence import Fence
from epochfence.agents.history import ordering, provider_messages, rules
from epochfence.agents.history.history_factory import create_history
from epochfence.agents.history.loop_messages import LoopMessageWriter, list_results
from epochfence.agents.history.model_messages import NotDone, build_no_effect_error
from epochfence.agents.history.provider_messages import (
    CONTENT_READER,
    MessageFormat,
    get_text,
    parse_arguments,
)
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, create_exclusive_run, find_current_turn
from epochfence.agents.restoring import History, HistoryAdditions, Restore
from epochfence.agents.scope.call_sites import ModelToolCall
from epochfence.agents.tool_collection import list_tools
from epochfence.agents.values.answers import NOT_STORED, serialize_result
from epochfence.agents.values.codec import ValueCodec
from epochfence.agents.values.model_arguments import InvalidArgumentsError, validate_arguments
from epochfence.calls.rollback.reports import RollbackReport
from epochfence.calls.turn_order import TurnId, hash_turn_id
from epochfence.clients.function_runner import run_in_owner_thread
from epochfence.clients.misuse import require_attribute, warn_of_argument
from epochfence.errors import UsageError, require_type
from epochfence.system.usage_hints import explain_arguments

__all__ = ["ToolLoop"]

_IdAndTool = tuple[str, str]
_FORMATS: dict[str, MessageFormat] = {
    "chat.completions": provider_messages.ChatCompletionsFormat(),
    "responses": provider_messages.ResponsesFormat(),
    "anthropic": provider_messages.AnthropicFormat(),
}


def _render_as_text(name: str, result: Any) -> str:
    """Render a result as the log stores it, so that restored results look the same and excluded fields stay out."""
    stored, _ = serialize_result(_UNTYPED_CODEC, result)
    if NOT_STORED in stored:
        return f"{name} was done. Its answer is left out: {stored[NOT_STORED]}."
    value = stored["returned"]
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, sort_keys=True)


_UNTYPED_CODEC = ValueCodec(_render_as_text, "")  # no parameter is named "", so the codec finds no annotation


class _ReplyContext(NamedTuple):
    """State shared by the tool calls of one model reply. `messages` is a snapshot taken at the first call."""

    response_id: str
    messages: list[Any]
    turn: Turn | None
    step: str  # identifies the reply, and is part of its calls' ids


def _index_by_name(tools: list[Any]) -> dict[str, Callable[..., Any]]:
    for tool in tools:
        require_attribute(tool, "__name__", "tool", 'the functions themselves, as [book] or {"book": book}')
    return {tool.__name__: tool for tool in tools}


class ToolLoop:
    """One turn of a hand-written loop. Every method has a `_blocking` version for programs without an event loop.

    - `messages`: the list that the application sends and appends to. `restore` modifies it in place.
    - `tools`: the model's functions, fenced or not. Pass a mapping to give them other names.
    - `turn`: the id of the user's message. Reusing an id marks a retry.
    - `after`: the id of the last turn that the application has stored, or None.
    - `exclusive`: fail with SupersededError once a newer exclusive loop or a rollback with `after_turn` starts.
    - `api`: the message format.
    - `render`: takes a tool name and a new or restored result, and returns text or a list of content blocks.
    - `restore`: "notes" adds missing calls as text, and "nothing" leaves the messages unchanged.
    - `validate`: True also rejects invalid values of simple types such as `int`. False disables argument conversion.

    Example:

        from epochfence import Fence, fenced
        from epochfence.agents.loop import ToolLoop

        @fenced(undo=None)
        def book(seat: int) -> str:
            return "booked"

        messages = [{"role": "user", "content": "Seat 12, please"}]
        with Fence.start([book]) as fence:
            loop = ToolLoop(fence, "trip-7", messages, [book])
            loop.call_blocking("book", {"seat": 12}, response_id="r1", tool_call_id="a")  # a crash loses this answer
            ToolLoop(fence, "trip-7", messages, [book]).restore_blocking()
        assert messages[-1]["content"] == "booked"
    """

    @explain_arguments('ToolLoop(fence, "CONVERSATION", messages, [tool, …])')
    def __init__(
        self,
        fence: Fence,
        conversation: str,
        messages: list[Any],
        tools: Iterable[Callable[..., Any]] | Mapping[str, Callable[..., Any]],
        *,
        api: Literal["chat.completions", "responses", "anthropic"] = "chat.completions",
        render: Callable[[str, Any], str | list[Any]] = _render_as_text,
        restore: Restore = "calls",
        turn: TurnId | None = None,
        after: TurnId | None = None,
        exclusive: bool = False,
        validate: bool | None = None,
    ) -> None:
        warn_if_not_fence("ToolLoop", fence)
        require_type(str, conversation=conversation)
        if not conversation:
            raise UsageError("conversation is empty: pass a stable id, such as that of the chat or session")
        if not isinstance(messages, list):
            raise UsageError(
                f"messages must be the list that the loop appends to, not a {type(messages).__name__}. "
                'Write ToolLoop(fence, conversation, messages, tools), with messages = [{"role": "user", …}]'
            )
        if api not in _FORMATS:
            raise UsageError(f"api is {api!r:.40}: it must be one of {', '.join(_FORMATS)}")
        warn_if_wrong_messages(messages, api)
        warn_if_not_functions(tools)
        if (
            inspect.isfunction(render)
            and render.__code__.co_argcount < 2
            and not inspect.getfullargspec(render).varargs
        ):
            warn_of_argument("render must take two arguments: write render=lambda name, answer: str(answer)")
        self._api = api
        self._fence = fence
        self._conversation = conversation
        self._messages = messages
        self._tools = tools if isinstance(tools, Mapping) else _index_by_name(list_tools(tools))
        self._format = _FORMATS[api]
        self._render = render
        self._writer = LoopMessageWriter(messages, self._format, render)
        self._restore_mode = restoring.validate_mode(restore)
        self._exclusive_run = create_exclusive_run(exclusive=exclusive)
        self._turn_ids = TurnIds.declared(turn, after, self._exclusive_run)
        self._validate = validate

        # Set by `restore`.
        self._has_restored = False
        self._bookmark: str | None = None
        """The position in the log up to which the messages are complete."""

        # Filled by `call`, and cleared by the next `restore`.
        self._cached_reply: _ReplyContext | None = None
        self._unreturned_ids: list[str] = []
        self._returned_results: Counter[_IdAndTool] = Counter()

    # ---- before each request ----------------------------------------------------------------------------------------

    @explain_arguments("await loop.restore()")
    async def restore(self) -> None:
        """Add missing calls and notices to the messages. Call before each model request. Raises FenceAwayError."""
        history = self._build_history()
        self._apply_additions(history, await restoring.fetch_additions(self._fence, history, self._restore_mode))

    @explain_arguments("loop.restore_blocking()")
    def restore_blocking(self) -> None:
        """Blocking version of `restore`."""
        history = self._build_history()
        self._apply_additions(history, restoring.fetch_additions_blocking(self._fence, history, self._restore_mode))

    def _find_turn(self, messages: list[Message[Any]]) -> Turn | None:
        return find_current_turn(messages, CONTENT_READER, self._turn_ids)

    def _build_history(self, *, for_rewind: bool = False) -> History:
        """Describe what the model has been told, so that `restoring` can compare it with the calls in the log.

        The first request of a turn compares all results, and later ones only those since the previous `restore`.
        A rewind compares all of them again, because the application may have truncated the messages.
        """
        warn_if_wrong_messages(self._messages[-1:], self._api)
        messages = self._format.wrap_all(self._messages)
        executed_tool_by_id = dict(self._returned_results.keys())
        bookmark = None if for_rewind else self._bookmark
        is_first_request = not self._has_restored
        tool_by_id, result_counts = _index_calls_and_results(messages, executed_tool_by_id)
        if not is_first_request and not for_rewind:
            # The bookmark covers older results. A new one counts only if `call` returned it: the application may have
            # written "timed out" itself, and then the model still has to learn the real outcome.
            result_counts &= self._returned_results
        return create_history(
            self._conversation,
            bookmark,
            seen_results=list(result_counts.elements()),
            # Notices that already appear in these texts are not repeated.
            visible_texts=[get_text(message.item) for message in messages if message.kind is not MessageKind.MODEL],
            tool_call_ids=tool_by_id,
            list_calls=lambda: [(call.tool_call_id, call.name) for message in messages for call in message.calls],
            tools=self._tools,
            unanswered_calls=ordering.find_unanswered_calls(messages),
            keeps_ids=False,  # restored calls get new tool_call_ids
            turn=self._find_turn(messages),
            inserts_earlier_calls=True,
            has_result=partial(self._writer.has_result, messages),
            messages=messages,
            is_first_request=is_first_request,
            # Results that this loop did not produce, such as a user's denial, may not show what really happened. These
            # two let `restoring` check them: their contents, and the ids of those that the model has yet to read.
            get_unverified_results=partial(list_results, messages) if is_first_request else None,
            unverified_result_ids=ordering.find_unread_result_ids(messages) - executed_tool_by_id.keys(),
        )

    def _apply_additions(self, history: History, additions: HistoryAdditions) -> None:
        self._bookmark = additions.bookmark
        self._has_restored = True
        self._returned_results.clear()
        self._unreturned_ids = []
        self._cached_reply = None
        if self._restore_mode != "nothing":
            self._writer.insert(history, additions)

    # ---- for each tool call -----------------------------------------------------------------------------------------

    @explain_arguments("await loop.call(name, arguments, response_id=response.id, tool_call_id=call.id)")
    async def call(self, name: str, arguments: str | Mapping[str, Any], *, response_id: str, tool_call_id: str) -> Any:
        """Run one of the model's tool calls, and return the text or content blocks to send back.

        Sync functions run in a thread. Calls with the same ids and arguments at the same position in a turn are
        deduplicated across processes. Raises FenceAwayError, SupersededError, and any exception from an unfenced tool.
        """
        with self._track_call(tool_call_id, name):
            try:
                call, function = self._prepare_call(name, arguments, response_id, tool_call_id)
                return self._render(name, await self._fence.around(call, partial(_run_tool, name, function)))
            except NotDone as error:  # its text is written for the model
                return str(error)

    @explain_arguments("loop.call_blocking(name, arguments, response_id=response.id, tool_call_id=call.id)")
    def call_blocking(
        self, name: str, arguments: str | Mapping[str, Any], *, response_id: str, tool_call_id: str
    ) -> Any:
        """Blocking version of `call`. The tool must be a sync function."""
        if inspect.iscoroutinefunction(self._tools.get(name)):
            raise UsageError(f"{name} is `async def`: write `await loop.call(…)`")
        with self._track_call(tool_call_id, name):
            try:
                call, function = self._prepare_call(name, arguments, response_id, tool_call_id)
                return self._render(name, self._fence.around_blocking(call, function))
            except NotDone as error:
                return str(error)

    @contextmanager
    def _track_call(self, tool_call_id: str, name: str) -> Iterator[None]:
        """Record whether a call returns a result. One that is cancelled or raises stays in `_unreturned_ids`."""
        unreturned_ids = self._unreturned_ids
        unreturned_ids.append(tool_call_id)
        yield
        unreturned_ids.remove(tool_call_id)
        self._returned_results[tool_call_id or "", name] += 1

    def _prepare_call(
        self, name: str, arguments: str | Mapping[str, Any], response_id: str, tool_call_id: str
    ) -> tuple[ModelToolCall, Callable[[], Any]]:
        if not response_id:
            raise UsageError("response_id is empty. If the provider sends none, make a uuid4 for each response")
        function = self._tools.get(name)
        if function is None:
            if callable(name) or (isinstance(arguments, str) and arguments in self._tools):
                warn_of_argument('the name of the tool comes first, as a str: write loop.call("book", arguments, …)')
            message = f"there is no such tool. The tools are: {', '.join(self._tools)}"
            raise build_no_effect_error(name, outcome=None, message=message)
        raw_arguments = arguments if isinstance(arguments, Mapping) else parse_arguments(arguments)
        if raw_arguments is None:
            raise build_no_effect_error(name, outcome=None, message="its arguments are not a JSON object")
        try:
            values = validate_arguments(function, raw_arguments, validate=self._validate)
        except InvalidArgumentsError as error:
            raise build_no_effect_error(name, outcome=None, message=str(error)) from None
        reply = self._get_reply_context(response_id)
        call = ModelToolCall(
            identity=partial(CallIdentity, self._conversation, reply.step, tool_call_id or "none"),
            name=name,
            tool_call_id=tool_call_id or "",
            arguments=raw_arguments,
            tool=self._fence.tool_of(function),
            turn=lambda: reply.turn,
            # An older release derived the deduplication key from the unconverted arguments.
            was_unconverted=any(values[key] is not raw_arguments[key] for key in raw_arguments),
            exclusive_run=self._exclusive_run,
        )
        return call, partial(function, **values)

    def _get_reply_context(self, response_id: str) -> _ReplyContext:
        reply = self._cached_reply
        if reply is None or reply.response_id != response_id or not self._has_only_new_results(reply.messages):
            messages = self._format.wrap_all(self._messages)
            turn = self._find_turn(messages)
            step = f"{response_id} {self._build_position_key(messages, turn)}"
            reply = self._cached_reply = _ReplyContext(response_id, list(self._messages), turn, step)
        return reply

    def _has_only_new_results(self, snapshot: list[Any]) -> bool:
        added = self._format.wrap_all(self._messages[len(snapshot) :])
        is_unchanged = self._messages[: len(snapshot)] == snapshot
        return is_unchanged and all(message.kind is MessageKind.TOOL_RESULT for message in added)

    def _build_position_key(self, messages: list[Message[Any]], turn: Turn | None) -> str:
        """Identify the latest reply by its turn and sequence number, because some servers send constant ids."""
        kinds = [message.kind for message in messages]
        if self._turn_ids is not None:
            last_user_index = max((index for index, kind in enumerate(kinds) if kind is MessageKind.USER), default=0)
            turn_hash = hash_turn_id(self._conversation, self._turn_ids.turn)
            return f"{turn_hash} {kinds[last_user_index:].count(MessageKind.MODEL)}"
        texts = None if turn is None else turn.get_digests()
        # Without turn ids, a digest of the user's messages identifies the turn.
        key = None if texts is None else texts.without_older_turns().with_salt(self._conversation).current.turn_digest
        return f"{key} {kinds.count(MessageKind.MODEL)}"

    # ---- after the final reply --------------------------------------------------------------------------------------

    @explain_arguments("await loop.end_turn()")
    async def end_turn(self) -> None:
        """Record that the model has seen the turn's results. Without turn ids, store the final reply first.

        Does nothing if the turn was interrupted during a call. Raises SupersededError.
        """
        await restoring.end_turn(self._fence, self._build_end_history(), self._bookmark)

    @explain_arguments("loop.end_turn_blocking()")
    def end_turn_blocking(self) -> None:
        """Blocking version of `end_turn`."""
        restoring.end_turn_blocking(self._fence, self._build_end_history(), self._bookmark)

    def _build_end_history(self) -> History:
        # A history without a turn makes `end_turn` a no-op.
        if self._unreturned_ids:
            return History(self._conversation)
        return History(self._conversation, turn=self._find_turn(self._format.wrap_all(self._messages)))

    def _can_rewind_by_id(self, turn_ids: TurnIds) -> bool:
        """Whether `after` reliably says where to rewind to.

        None means "undo everything", but is also the default. So it is trusted only on a first turn with `exclusive`.
        """
        if turn_ids.after is not None:
            return True
        kinds = [message.kind for message in self._format.wrap_all(self._messages)]
        return self._exclusive_run is not None and MessageKind.MODEL not in kinds

    @explain_arguments("await loop.rewind()")
    async def rewind(self) -> RollbackReport:
        """Roll back the calls made after the turn `after` or, without it, after the end of `messages`.

        Raises UsageError, without undoing anything, if that point cannot be located in the log.
        """
        if self._turn_ids is not None and self._can_rewind_by_id(self._turn_ids):
            return await self._fence.rollback(self._conversation, after_turn=self._turn_ids.after)
        return await restoring.rollback_to(self._fence, self._build_history(for_rewind=True))

    @explain_arguments("loop.rewind_blocking()")
    def rewind_blocking(self) -> RollbackReport:
        """Blocking version of `rewind`."""
        if self._turn_ids is not None and self._can_rewind_by_id(self._turn_ids):
            return self._fence.rollback_blocking(self._conversation, after_turn=self._turn_ids.after)
        return restoring.rollback_to_blocking(self._fence, self._build_history(for_rewind=True))


def _index_calls_and_results(
    messages: list[Message[Any]], fallback_tool_by_id: dict[str, str]
) -> tuple[dict[str, str], Counter[_IdAndTool]]:
    """Map tool_call_ids to tools, and count the results. The fallback covers calls stored only server-side."""
    tool_by_id: dict[str, str] = {}
    result_counts: Counter[_IdAndTool] = Counter()
    for message in messages:
        tool_by_id.update((call.tool_call_id, call.name) for call in message.calls)
        answered_id = message.tool_call_id
        if answered_id is not None and not rules.is_placeholder_result(get_text(message.item)):
            name = tool_by_id.get(answered_id) or fallback_tool_by_id.get(answered_id, "")
            result_counts[answered_id, name] += 1
    return tool_by_id, result_counts


async def _run_tool(name: str, function: Callable[[], Any]) -> Any:
    result = function() if inspect.iscoroutinefunction(function) else await run_in_owner_thread(name, function)
    return await result if inspect.isawaitable(result) else result
