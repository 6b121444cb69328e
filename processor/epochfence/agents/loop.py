"""The fence for a hand-written tool loop on a provider's SDK. The program keeps its loop, its client and its messages.

docs/guides/frameworks.md shows a complete loop.
"""

import inspect
import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Literal

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, MissedCall, ModelCall
from epochfence.agents.fence import Fence
from epochfence.agents.history import provider_messages, rules
from epochfence.agents.history.model_messages import NotDone, no_effect
from epochfence.agents.history.provider_messages import MessageFormat, object_in, text_item, text_of
from epochfence.agents.history.rules import AskedCall, MessageKind
from epochfence.agents.history.turns import Turn, turn_of_messages
from epochfence.agents.restoring import History, Restore, Restored
from epochfence.agents.values.answers import NOT_STORED, stored_answer
from epochfence.agents.values.serialization import Form
from epochfence.calls import TakenBack
from epochfence.errors import UsageError, must_be
from epochfence.system.annotations import signature_of
from epochfence.system.threads import caller_threads

__all__ = ["ToolLoop"]

_FORMATS: dict[str, MessageFormat] = {
    "chat.completions": provider_messages.ChatCompletionsFormat(),
    "responses": provider_messages.ResponsesFormat(),
    "anthropic": provider_messages.AnthropicFormat(),
}


def _as_text(name: str, answer: Any) -> str:
    """The form that the log has, so that a restored answer reads the same, and excluded fields stay out."""
    stored, _ = stored_answer(_UNTYPED, answer)
    if NOT_STORED in stored:
        return f"{name} was done. Its answer is left out: {stored[NOT_STORED]}."
    value = stored["returned"]
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, sort_keys=True)


_UNTYPED = Form(_as_text, "")


class ToolLoop:
    """One turn of a hand-written loop. Each method has a `_blocking` form for a program without an event loop.

    - `messages`: the list that the program sends and appends to. `restore` changes it in place.
    - `tools`: the model's functions, fenced or not. A mapping gives them other names.
    - `api`: the format of the messages.
    - `render`: gets a tool's name and its answer, also a restored one, and returns the text for the model.
    - `restore`: "notes" adds lost calls as a text, and "nothing" leaves the messages as they are.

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
        render: Callable[[str, Any], str] = _as_text,
        restore: Restore = "calls",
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
        self._bookmark: str | None = None
        self._has_asked = False
        self._answered: Counter[tuple[str, str]] = Counter()
        """The answers that `call` has returned since the bookmark."""

    # ---- before each request ----------------------------------------------------------------------------------------

    async def restore(self) -> None:
        """Add the lost calls and the notes to the messages. Call it before each request. Raises FenceAwayError."""
        history = self._history()
        self._add(history, await restoring.restored(self._fence, history, self._restore))

    def restore_blocking(self) -> None:
        """`restore` for a program without an event loop."""
        history = self._history()
        self._add(history, restoring.restored_blocking(self._fence, history, self._restore))

    def _turn(self) -> Turn | None:
        return turn_of_messages(self._format.read(self._messages), text_of)

    def _history(self, *, is_earlier: bool = False) -> History:
        """`is_earlier`: the program may have cut the messages, so this loop's bookmark says nothing of them."""
        messages = self._format.read(self._messages)
        names: dict[str, str] = {}
        answered: Counter[tuple[str, str]] = Counter()
        for message in messages:
            names.update((call.tool_call_id, call.name) for call in message.calls)
            if message.answers in names and not rules.is_stand_in(text_of(message.item)):
                answered[message.answers, names[message.answers]] += 1
        if self._has_asked and not is_earlier:
            answered &= self._answered  # the program may have made up an answer after a timeout of its own
        return History(
            self._conversation,
            None if is_earlier else self._bookmark,
            answered=list(answered.elements()),
            said=[text_of(message.item) for message in messages if message.kind is not MessageKind.MODEL],
            tool_call_ids=names,
            tools=self._tools,
            unanswered=rules.unanswered(messages),
            keeps_ids=False,
            turn=self._turn(),
            inserts_earlier_calls=True,
            has_answer=self._has_answer,
            messages=messages,
        )

    def _has_answer(self, call: MissedCall) -> bool:
        messages = self._format.read(self._messages)
        texts = {text_of(message.item) for message in messages if message.answers == call.tool_call_id}
        without_notes = {text.partition(rules.HEADING)[0].strip() for text in texts}
        return call.is_direct and without_notes == {self._restored_text(call, Restored()).strip()}

    def _add(self, history: History, found: Restored) -> None:
        self._bookmark = found.bookmark
        self._has_asked = True
        self._answered.clear()
        if self._restore == "nothing":
            return
        form = self._format
        added = []
        for asked, call in reversed(found.for_each(history.unanswered)):
            text = rules.stand_in() if call is None else self._restored_text(call, found)
            added.append(form.answer(asked.tool_call_id, text))
        bridge = text_item("assistant", rules.BRIDGE)
        if form.needs_bridge and rules.lacks_bridge(form.read([*self._messages, *added])):
            added.append(bridge)
        if found.note:
            added.append(text_item("user", found.note))
        for call in found.calls:
            added.append(form.call(AskedCall(call.tool_call_id, call.name, call.arguments)))
            added.append(form.answer(call.tool_call_id, self._restored_text(call, found)))
        messages = form.read([*self._messages, *added])
        arranged = rules.arranged(messages, form.translated(bridge), text_item)
        if added or arranged != messages:
            self._messages[:] = form.write(arranged)

    def _restored_text(self, call: MissedCall, found: Restored) -> str:
        if call.error is not None:
            return str(call.error)
        try:
            return self._render(call.name, call.answer)
        except Exception as error:  # noqa: BLE001 - `render` is the program's
            restoring.warn_of_failed_hook(call, error)
            return found.left_out(call)

    # ---- for each tool call -----------------------------------------------------------------------------------------

    async def call(self, name: str, arguments: str | Mapping[str, Any], *, response_id: str, tool_call_id: str) -> str:
        """Run a tool call of the model, and return the text that answers it. A plain function runs in a thread.

        Equal ids and arguments after the same messages are the same call, in every process. Raises FenceAwayError, and
        the errors of a tool that is not fenced.
        """
        try:
            call, function = self._prepared(name, arguments, response_id, tool_call_id)
            text = self._render(name, await self._fence.around(call, partial(_awaited, function)))
        except NotDone as error:
            text = str(error)
        self._answered[tool_call_id or "", name] += 1
        return text

    def call_blocking(
        self, name: str, arguments: str | Mapping[str, Any], *, response_id: str, tool_call_id: str
    ) -> str:
        """`call` for a program without an event loop. The tool must be a plain function."""
        if inspect.iscoroutinefunction(self._tools.get(name)):
            raise UsageError(f"{name} is `async def`: write `await loop.call(…)`")
        try:
            call, function = self._prepared(name, arguments, response_id, tool_call_id)
            text = self._render(name, self._fence.around_blocking(call, function))
        except NotDone as error:
            text = str(error)
        self._answered[tool_call_id or "", name] += 1
        return text

    def _prepared(
        self, name: str, arguments: str | Mapping[str, Any], response_id: str, tool_call_id: str
    ) -> tuple[ModelCall, Callable[[], Any]]:
        """Raises NotDone for a mistake of the model."""
        if not response_id:
            raise UsageError("response_id is empty. If the provider sends none, make a uuid4 for each response")
        function = self._tools.get(name)
        if function is None:
            raise no_effect(name, None, f"there is no such tool. The tools are: {', '.join(self._tools)}")
        given = arguments if isinstance(arguments, Mapping) else object_in(arguments)
        if given is None:
            raise no_effect(name, None, "its arguments are not a JSON object")
        try:
            signature_of(function).bind(**given)
        except TypeError as error:
            raise no_effect(name, None, str(error)) from None
        identity = partial(
            CallIdentity, self._conversation, f"{response_id} {self._position()}", tool_call_id or "none"
        )
        tool = self._fence.tool_of(function)
        return ModelCall(identity, name, tool_call_id or "", given, tool=tool, turn=self._turn), partial(
            function, **given
        )

    def _position(self) -> str:
        """Names the newest reply by the history before it, because some servers send constant ids."""
        turn = self._turn()
        replies = sum(message.kind is MessageKind.MODEL for message in self._format.read(self._messages))
        return f"{turn and turn.salted(self._conversation).request.key} {replies}"

    # ---- after the final reply --------------------------------------------------------------------------------------

    async def end_turn(self) -> None:
        """Record that the model has received the turn's calls. Store its reply first."""
        await restoring.end_turn(self._fence, History(self._conversation, turn=self._turn()), self._bookmark)

    def end_turn_blocking(self) -> None:
        """`end_turn` for a program without an event loop."""
        restoring.end_turn_blocking(self._fence, History(self._conversation, turn=self._turn()), self._bookmark)

    async def rewind(self) -> TakenBack:
        """Roll back the calls that were made after `messages`, which are an earlier history.

        Raises UsageError, and undoes nothing, if the log does not show where they end.
        """
        return await restoring.rollback_to(self._fence, self._history(is_earlier=True))

    def rewind_blocking(self) -> TakenBack:
        """`rewind` for a program without an event loop."""
        return restoring.rollback_to_blocking(self._fence, self._history(is_earlier=True))


async def _awaited(function: Callable[[], Any]) -> Any:
    answer = function() if inspect.iscoroutinefunction(function) else await caller_threads.start(function)
    return await answer if inspect.isawaitable(answer) else answer
