"""Adapter for a hand-written tool loop on a provider's SDK. The application keeps its own loop, client and messages.

Create a `ToolLoop` per user message. Call `restore` before each model request, `call` for each tool call, and
`end_turn` after the final reply. `restore` adds logged calls that the messages are missing, e.g. after a crash, and
keeps a *bookmark* of how far they are up to date. See docs/frameworks/tool-loop.md for a complete loop.
"""

import inspect
import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal, NamedTuple

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, MissedCall, ModelCall
from epochfence.agents.fence import Fence
from epochfence.agents.history import provider_messages, rules
from epochfence.agents.history.model_messages import NotDone, no_effect
from epochfence.agents.history.provider_messages import (
    CONTENT,
    MessageFormat,
    content_of,
    object_in,
    text_item,
    text_of,
)
from epochfence.agents.history.rules import AskedCall, Message, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, create_run, turn_of_messages
from epochfence.agents.restoring import History, Restore, Restored
from epochfence.agents.values.answers import NOT_STORED, stored_answer
from epochfence.agents.values.model_arguments import InvalidArgumentsError, validated
from epochfence.agents.values.serialization import Form
from epochfence.calls import TakenBack
from epochfence.calls.turn_order import TurnId, hash_turn_id
from epochfence.clients.function_runner import in_thread_of
from epochfence.errors import UsageError, must_be

__all__ = ["ToolLoop"]

_FORMATS: dict[str, MessageFormat] = {
    "chat.completions": provider_messages.ChatCompletionsFormat(),
    "responses": provider_messages.ResponsesFormat(),
    "anthropic": provider_messages.AnthropicFormat(),
}


def _as_text(name: str, answer: Any) -> str:
    """Render a result as the log stores it, so that restored results look the same and excluded fields stay out."""
    stored, _ = stored_answer(_UNTYPED, answer)
    if NOT_STORED in stored:
        return f"{name} was done. Its answer is left out: {stored[NOT_STORED]}."
    value = stored["returned"]
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, sort_keys=True)


_UNTYPED = Form(_as_text, "")


class _Reply(NamedTuple):
    """State shared by the tool calls of one model reply. `messages` is a snapshot taken at the first call."""

    response_id: str
    messages: list[Any]
    turn: Turn | None
    step: str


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

    def __init__(
        self,
        fence: Fence,
        conversation: str,
        messages: list[Any],
        tools: Iterable[Callable[..., Any]] | Mapping[str, Callable[..., Any]],
        *,
        api: Literal["chat.completions", "responses", "anthropic"] = "chat.completions",
        render: Callable[[str, Any], str | list[Any]] = _as_text,
        restore: Restore = "calls",
        turn: TurnId | None = None,
        after: TurnId | None = None,
        exclusive: bool = False,
        validate: bool | None = None,
    ) -> None:
        must_be(str, conversation=conversation)
        if not conversation:
            raise UsageError("the id of the conversation is empty")
        if not isinstance(messages, list):
            raise UsageError(f"messages must be the list that the loop appends to, not a {type(messages).__name__}")
        if api not in _FORMATS:
            raise UsageError(f"api is {api!r:.40}: it must be one of {', '.join(_FORMATS)}")
        self._fence = fence
        self._conversation = conversation
        self._messages = messages
        self._tools = tools if isinstance(tools, Mapping) else {tool.__name__: tool for tool in tools}
        self._format = _FORMATS[api]
        self._render = render
        self._restore = restoring.checked(restore)
        self._run = create_run(exclusive=exclusive)
        self._ids = TurnIds.declared(turn, after, self._run)
        self._validate = validate
        self._reply: _Reply | None = None
        self._open_calls: list[str] = []
        """The tool_call_ids since the last `restore` for which `call` has not returned."""
        self._bookmark: str | None = None
        self._has_asked = False
        self._answered: Counter[tuple[str, str]] = Counter()
        """Results returned by `call` since the last `restore`, counted by (tool_call_id, tool name)."""

    # ---- before each request ----------------------------------------------------------------------------------------

    async def restore(self) -> None:
        """Add missing calls and notices to the messages. Call before each model request. Raises FenceAwayError."""
        history = self._history()
        self._add(history, await restoring.restored(self._fence, history, self._restore))

    def restore_blocking(self) -> None:
        """Blocking version of `restore`."""
        history = self._history()
        self._add(history, restoring.restored_blocking(self._fence, history, self._restore))

    def _turn_of(self, messages: list[Message[Any]]) -> Turn | None:
        return turn_of_messages(messages, CONTENT, self._ids)

    def _history(self, *, is_earlier: bool = False) -> History:
        """With `for_rewind`, ignore the bookmark, because the application may have truncated the messages."""
        messages = self._format.read(self._messages)
        names: dict[str, str] = {}
        # Fallback for tool names, in case the provider stores the calls server-side.
        called = dict(self._answered.keys())
        answered: Counter[tuple[str, str]] = Counter()
        for message in messages:
            names.update((call.tool_call_id, call.name) for call in message.calls)
            if message.answers is not None and not rules.is_stand_in(text_of(message.item)):
                answered[message.answers, names.get(message.answers) or called.get(message.answers, "")] += 1
        if self._has_asked and not is_earlier:
            # Count only results from `call`. The application may have inserted its own after a timeout.
            answered &= self._answered
        return History(
            self._conversation,
            None if is_earlier else self._bookmark,
            answered=list(answered.elements()),
            said=[text_of(message.item) for message in messages if message.kind is not MessageKind.MODEL],
            tool_call_ids=names,
            list_calls=lambda: [(call.tool_call_id, call.name) for message in messages for call in message.calls],
            tools=self._tools,
            unanswered=rules.unanswered(messages),
            keeps_ids=False,
            turn=self._turn_of(messages),
            inserts_earlier_calls=True,
            has_answer=partial(self._has_answer, messages),
            messages=messages,
            answers_to=None if self._has_asked else partial(_answers_to, messages),
            begins_run=not self._has_asked,
            bypassed=rules.find_unread_answers(messages) - called.keys(),
        )

    def _has_answer(self, messages: list[Message[Any]], call: MissedCall) -> bool:
        def comparable(content: Any) -> Any:
            if isinstance(content, str):
                return rules.without_notes(content).strip()
            blocks = [block for block in content or () if rules.HEADING not in str(block)]
            item = {"content": blocks}
            return blocks if CONTENT.attachments(item) else text_of(item).strip()

        answers = _answers_to(messages, call.tool_call_id)
        if not call.is_direct or not answers:
            return False
        restored = comparable(self._restored_answer(call, Restored()))
        return all(comparable(answer) == restored for answer in answers)

    def _add(self, history: History, found: Restored) -> None:
        self._bookmark = found.bookmark
        self._has_asked = True
        self._answered.clear()
        self._open_calls = []
        self._reply = None
        if self._restore == "nothing":
            return
        form = self._format
        added = []
        for asked, call in reversed(found.for_each(history.unanswered)):
            text = rules.stand_in() if call is None else self._restored_answer(call, found)
            added.append(form.answer(asked.tool_call_id, text))
        # A filler assistant message, which some providers require between a tool result and a user message.
        bridge = text_item("assistant", rules.BRIDGE)
        if form.needs_bridge and rules.lacks_bridge([*history.messages, *form.read(added)]):
            added.append(bridge)
        if found.note:
            added.append(text_item("user", found.note))
        for call in found.calls:
            added.append(form.call(AskedCall(call.tool_call_id, call.name, call.arguments)))
            added.append(form.answer(call.tool_call_id, self._restored_answer(call, found)))
        messages = [*history.messages, *form.read(added)]
        arranged = rules.arranged(messages, form.translated(bridge), text_item)
        if added or arranged != messages:
            self._messages[:] = form.write(arranged)

    def _restored_answer(self, call: MissedCall, found: Restored) -> str | list[Any]:
        if call.error is not None:
            return str(call.error)
        try:
            return self._render(call.name, call.answer)
        except Exception as error:  # noqa: BLE001 - `render` is the program's
            restoring.warn_of_failed_hook(call, error)
            return found.left_out(call)

    # ---- for each tool call -----------------------------------------------------------------------------------------

    async def call(self, name: str, arguments: str | Mapping[str, Any], *, response_id: str, tool_call_id: str) -> Any:
        """Run one of the model's tool calls, and return the text or content blocks to send back.

        Sync functions run in a thread. Calls with the same ids and arguments at the same position in a turn are
        deduplicated across processes. Raises FenceAwayError, SupersededError, and any exception from an unfenced tool.
        """
        with self._answering(tool_call_id, name):
            try:
                call, function = self._prepared(name, arguments, response_id, tool_call_id)
                return self._render(name, await self._fence.around(call, partial(_awaited, name, function)))
            except NotDone as error:
                return str(error)

    def call_blocking(
        self, name: str, arguments: str | Mapping[str, Any], *, response_id: str, tool_call_id: str
    ) -> Any:
        """Blocking version of `call`. The tool must be a sync function."""
        if inspect.iscoroutinefunction(self._tools.get(name)):
            raise UsageError(f"{name} is `async def`: write `await loop.call(…)`")
        with self._answering(tool_call_id, name):
            try:
                call, function = self._prepared(name, arguments, response_id, tool_call_id)
                return self._render(name, self._fence.around_blocking(call, function))
            except NotDone as error:
                return str(error)

    @contextmanager
    def _answering(self, tool_call_id: str, name: str) -> Iterator[None]:
        """There is deliberately no `finally`: a call that is cancelled or raises stays open."""
        open_calls = self._open_calls
        open_calls.append(tool_call_id)
        yield
        open_calls.remove(tool_call_id)
        self._answered[tool_call_id or "", name] += 1

    def _prepared(
        self, name: str, arguments: str | Mapping[str, Any], response_id: str, tool_call_id: str
    ) -> tuple[ModelCall, Callable[[], Any]]:
        """Return the call's description and the bound function. Raises NotDone for a bad tool name or arguments."""
        if not response_id:
            raise UsageError("response_id is empty. If the provider sends none, make a uuid4 for each response")
        function = self._tools.get(name)
        if function is None:
            raise no_effect(name, None, f"there is no such tool. The tools are: {', '.join(self._tools)}")
        given = arguments if isinstance(arguments, Mapping) else object_in(arguments)
        if given is None:
            raise no_effect(name, None, "its arguments are not a JSON object")
        try:
            values = validated(function, given, validate=self._validate)
        except InvalidArgumentsError as error:
            raise no_effect(name, None, str(error)) from None
        reply = self._reply_with(response_id)
        call = ModelCall(
            identity=partial(CallIdentity, self._conversation, reply.step, tool_call_id or "none"),
            name=name,
            tool_call_id=tool_call_id or "",
            arguments=given,
            tool=self._fence.tool_of(function),
            turn=lambda: reply.turn,
            was_unconverted=any(values[key] is not given[key] for key in given),
            exclusive_run=self._run,
        )
        return call, partial(function, **values)

    def _reply_with(self, response_id: str) -> _Reply:
        """Cached, so that the history is parsed only once per reply."""
        reply = self._reply
        if reply is None or reply.response_id != response_id or not self._has_only_gained_answers(reply.messages):
            messages = self._format.read(self._messages)
            turn = self._turn_of(messages)
            step = f"{response_id} {self._position(messages, turn)}"
            reply = self._reply = _Reply(response_id, list(self._messages), turn, step)
        return reply

    def _has_only_gained_answers(self, before: list[Any]) -> bool:
        added = self._format.read(self._messages[len(before) :])
        return self._messages[: len(before)] == before and all(one.kind is MessageKind.ANSWER for one in added)

    def _position(self, messages: list[Message[Any]], turn: Turn | None) -> str:
        """Identify the latest reply by its turn and sequence number, because some servers send constant ids."""
        kinds = [message.kind for message in messages]
        if self._ids is not None:
            request = max((at for at, kind in enumerate(kinds) if kind is MessageKind.USER), default=0)
            return f"{hash_turn_id(self._conversation, self._ids.turn)} {kinds[request:].count(MessageKind.MODEL)}"
        texts = turn and turn.texts()
        key = texts and texts.without_older().salted(self._conversation).request.key
        return f"{key} {kinds.count(MessageKind.MODEL)}"

    # ---- after the final reply --------------------------------------------------------------------------------------

    async def end_turn(self) -> None:
        """Record that the model has seen the turn's results. Without turn ids, store the final reply first.

        Does nothing if the turn was interrupted during a call. Raises SupersededError.
        """
        await restoring.end_turn(self._fence, self._ended(), self._bookmark)

    def end_turn_blocking(self) -> None:
        """Blocking version of `end_turn`."""
        restoring.end_turn_blocking(self._fence, self._ended(), self._bookmark)

    def _ended(self) -> History:
        # A history without a turn makes `end_turn` a no-op.
        if self._open_calls:
            return History(self._conversation)
        return History(self._conversation, turn=self._turn_of(self._format.read(self._messages)))

    def _is_exclusive_first_turn(self) -> bool:
        """`after=None` may just mean that it was omitted, so check that the messages contain no model reply."""
        kinds = [message.kind for message in self._format.read(self._messages)]
        return self._run is not None and MessageKind.MODEL not in kinds

    async def rewind(self) -> TakenBack:
        """Roll back the calls made after the turn `after` or, without it, after the end of `messages`.

        Raises UsageError, without undoing anything, if that point cannot be located in the log.
        """
        if self._ids is not None and (self._ids.after is not None or self._is_exclusive_first_turn()):
            return await self._fence.rollback(self._conversation, after_turn=self._ids.after)
        return await restoring.rollback_to(self._fence, self._history(is_earlier=True))

    def rewind_blocking(self) -> TakenBack:
        """Blocking version of `rewind`."""
        if self._ids is not None and (self._ids.after is not None or self._is_exclusive_first_turn()):
            return self._fence.rollback_blocking(self._conversation, after_turn=self._ids.after)
        return restoring.rollback_to_blocking(self._fence, self._history(is_earlier=True))


def _answers_to(messages: list[Message[Any]], tool_call_id: str) -> list[Any]:
    return [content_of(message.item) for message in messages if message.answers == tool_call_id]


async def _awaited(name: str, function: Callable[[], Any]) -> Any:
    answer = function() if inspect.iscoroutinefunction(function) else await in_thread_of(name, function)
    return await answer if inspect.isawaitable(answer) else answer
