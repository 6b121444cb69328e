"""One call of a fenced function. It makes the core's request from Python values, and the answer from the call's end."""

import asyncio
import inspect
import sys
import warnings
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, TypeVar

from epochfence.agents import places
from epochfence.agents.arguments import Given, texts_of
from epochfence.agents.core_access import Core, running_loop
from epochfence.agents.declared import NOT_SAID, Door, FencedTool
from epochfence.agents.keys import SECRET, key_text
from epochfence.agents.model_messages import (
    FenceAwayError,
    NotDone,
    RepeatedCallWarning,
    answer_lost,
    given_up,
    no_effect,
)
from epochfence.agents.values import declared_error, described, json_form, lacks_parts
from epochfence.calls import BusyError, Ended, Identity, Key, OuterCallEndedError, Request, RunningCall, Tool
from epochfence.calls.call_log import read
from epochfence.calls.core import Started
from epochfence.calls.identity import InStep
from epochfence.calls.runs import Phase
from epochfence.clients import call_ids
from epochfence.clients.bodies import as_bytes
from epochfence.clients.handlers import NoEffect, OfLoop, end_of, hide_in_message
from epochfence.clients.ledgers import EntryTooLargeError
from epochfence.clients.outcomes import Committed, Failed
from epochfence.clients.round_trip import CallRefusedError
from epochfence.errors import MisplacedError, UsageError
from epochfence.log.interface import TooLargeError
from epochfence.logger import Log
from epochfence.protocol.vocabulary import Reason
from epochfence.wire.jsonl import canonical_json

log = Log()

Value = TypeVar("Value")

_ANOTHER_THREAD = (
    "runs in another thread, so that its caller can give it up. It is outside of its caller's database transaction: "
    "call it before or after transaction.atomic()"
)


class NoKeyError(UsageError):
    """The function `key` of a tool cannot make a key from the arguments."""


class _BeforeFailedError(Exception):
    """The function `before` has raised its cause."""


def stored_answer(tool: FencedTool, returned: Any) -> dict[str, Any]:
    """The payload for a function's answer."""
    of_answer = tool.forms["return"]
    form, shape = of_answer.stored(returned, exact=of_answer.is_annotated)
    return {"returned": form} if shape is None else {"returned": form, "shape": shape}


def warn_once(tool: FencedTool, message: str, **more: str) -> None:
    """Log a warning about a tool, unless it was logged before."""
    if message not in tool.warned:
        tool.warned.add(message)
        log.warning(message, tool=tool.name, **more)


class FencedCall:
    """See the module. Make it in the caller's context. Raises UsageError if the call has no identity.

    `only_owner`: the object of a method with which the fence was opened.
    """

    def __init__(
        self,
        fence: Door,
        core: Core,
        tool: FencedTool,
        in_core: Tool,
        arguments: dict[str, Any],
        *,
        owner: Any = NOT_SAID,
        only_owner: Any = NOT_SAID,
    ) -> None:
        self._fence, self._core, self.tool, self._in_core = fence, core, tool, in_core
        self._place = place = places.CURRENT.get()
        self._asked = place.asked[-1] if place is not None and place.is_asked else None
        call = None if self._asked is None else self._asked.call
        self.is_direct = call is not None and call.tool is not None and call.tool.name == tool.name
        self._model_call = call if self.is_direct else None
        self._asks = () if place is None else tuple(kind for one in place.asked for kind in one.call.asks)
        self._conversation = None if place is None else place.conversation()
        asked = None if self._model_call is None else self._model_call.arguments
        is_only = self.is_direct or owner is only_owner or tool.key is not None
        self._given = Given(tool, arguments, in_core.name, owner=owner, is_only_owner=is_only, asked=asked)
        self._identity = self._identity_by_place() if tool.key is None else self._identity_by_key(tool.key)
        self._loop = running_loop()
        self._started: Started | Ended | None = None
        """The request, and then its end. The request refers to this object, and such a cycle is costly to free."""
        self.returned: Any = NOT_SAID
        self.error: BaseException | None = None
        """The value or the error of the function, if this call has run it."""
        self.not_done: NotDone | None = None
        self.is_abandoned = self.has_ended = False
        if self._asked is not None:
            self._asked.inside.append(self)

    # ---- identity ---------------------------------------------------------------------------------------------------

    def _identity_by_place(self) -> Identity:
        place, call = self._place, self._model_call
        if place is None and places.IS_IN_UNDO.get():
            raise UsageError(
                f"{self.tool.name} is fenced, and an undo must not call it, because each run of an undo must reach the "
                "backend. Move its work into a function without @fenced, and call that from both"
            )
        try:
            if place is None:
                raise UsageError("call it within fence.step(…), or give the fence to the agent that calls it")
            if call is None:
                return self._identity_in_step(place.step)
            call_id = place.salted(call.identity()).call_id
        except UsageError as error:
            raise UsageError(
                f"{self.tool.name} is fenced, and the call has no identity: {error}. A tool with a key needs nothing "
                "else: @fenced(key=…)"
            ) from error
        changed_id = call_ids.for_business_key("changed", call_id, self._in_core.name, self._given.digest)
        earlier = [] if call.earlier is None or place.salt else [one.call_id for one in call.earlier()]
        changed = None if call.refuse_changes else changed_id
        return Identity(call_id, is_same=self._given.is_same, changed_id=changed, earlier=earlier)

    def _identity_in_step(self, step: places.Step) -> Identity:
        slots, what, owner = step.slots(self._fence), self._what, self._given.owner
        if step.repeats and owner is not NOT_SAID and (other := step.owners.setdefault(what, owner)) is not owner:
            is_unsure = self._given.has_object_without_id or texts_of(other) != texts_of(owner)
            if is_unsure and (other == owner) is not True:
                raise UsageError("another object has made an equal call in this step. Give each its own attribute `id`")
        if what in step.returned:
            warnings.warn(
                f"{self.tool.name} was called a second time with equal arguments in one step. It gets the first "
                'answer, and does not run. Write fence.step(…, repeats="new") if each call is meant to run',
                RepeatedCallWarning,
                stacklevel=_level_of_caller(),
            )
        return InStep(slots, what, self._given.is_same, self._given.doubt_about)

    @property
    def _what(self) -> str:
        return f"{self.tool.name} {self._given.what}"

    def _identity_by_key(self, key_of: Callable[[dict[str, Any]], object]) -> Identity:
        keys, call, name = [], self._model_call, self._in_core.name
        for values in (self._given.values, *(() if call is None or call.arguments is None else [dict(call.arguments)])):
            # A model's arguments may break the user's function. Version 0.2.0 gave it the model's own arguments.
            with suppress(Exception):
                if (key := key_of(values)) is not None and not (isinstance(key, str) and not key):
                    keys.append(key)
        if not keys:
            raise NoKeyError(f"{self.tool.name}: its key= cannot make a key from these arguments")
        text = key_text(keys[0], name, hidden := self._given.hidden_texts)
        shown = [one for one in map(str, keys) if one and not any(part in one for part in hidden)]
        earlier = [call_ids.for_business_key(name, one) for one in shown if not text.startswith(SECRET)]
        step = ""
        if self._place is not None and not self.is_direct:
            with suppress(UsageError):
                slots = self._place.step.slots(self._fence)
                slots.keyed_calls, step = slots.keyed_calls + 1, slots.name
        return Key(call_ids.for_business_key(name, text), earlier=dict.fromkeys(earlier), step=step)

    # ---- the request ------------------------------------------------------------------------------------------------

    async def run(self, body: Callable[[RunningCall], Any]) -> Ended:
        """Run the call to its end. `body` returns the payload of the answer. Raises NotDone and FenceAwayError."""
        names = self._of_arguments(self.tool.resource)
        if inspect.isawaitable(names):
            with self._without_effect("its resource="):
                names = await names
        request = self._request(body, names)
        with self._ending():
            return await self._core.do(lambda: self._in_home(request), self.tool.name)

    def run_blocking(self, body: Callable[[RunningCall], Any]) -> Ended:
        """See `run`."""
        names = self._of_arguments(self.tool.resource)
        if inspect.isawaitable(awaited := names):
            with self._without_effect("its resource="):
                names = self._core.wait_for(lambda: _awaited(awaited), self.tool.name)
        self._loop, request = None, self._request(body, names)
        with self._ending():
            return self._core.wait_for(lambda: self._in_home(request), self.tool.name)

    def _of_arguments(self, function: Callable[[dict[str, Any]], Any] | None) -> Any:
        if function is None:
            return None
        with self._without_effect("its resource=" if function is self.tool.resource else "its labels="):
            return function(self._given.values)

    @contextmanager
    def _without_effect(self, option: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if isinstance(error, (FenceAwayError, MisplacedError, *self._asks)):
                raise
            self.has_ended = True
            self.not_done = no_effect(self.tool.name, None, _failure_of(option, error, self.tool))
            raise self.not_done from error

    def _request(self, body: Callable[[RunningCall], Any], names: Any) -> Request:
        tool, place, given = self.tool, self._place, self._given
        if self._asked is not None and self.is_direct and self._asked.has_failed:
            raise UsageError(f"{tool.name} was not started: its call has ended, because something gave up waiting")
        listed = [] if names is None else names if isinstance(names, list | set | frozenset | tuple) else [names]
        if any(name is None or name == "" for name in listed):
            raise UsageError(f"{tool.name}: its resource= gave an empty name")
        labels = self._of_arguments(tool.labels) or {}
        if not isinstance(labels, Mapping):
            raise UsageError(f"{tool.name}: its labels= must give a dict of texts, not a {type(labels).__name__}")
        request = Request(self._in_core, given.body, self._in_caller(body), self._identity, self._conversation)
        request.resources = {key_text(name, "resource", given.hidden_texts) for name in listed}
        request.labels = {str(name): str(value) for name, value in labels.items()}
        request.before = None if tool.before is None else self._read_before
        if place is not None:
            request.outer = place.outer if place.outer_fence is self._fence else None
            if request.outer is not place.outer:
                warn_once(tool, "this tool is called within a call of another fence, and is not undone with that call")
            if place.asked:
                request.note = {"path": place.path, "direct": self.is_direct, "inside": place.running_depth}
                request.undo_if_cancelled = place.asked[-1].call.undo_if_cancelled
        return request

    def _in_caller(self, function: Callable[[Any], Any]) -> Callable[[Any], Awaitable[bytes]]:
        """A coroutine function runs in the caller's event loop, and a plain one in a thread. Both see its context."""

        async def called(argument: Any) -> bytes:
            try:
                if self._loop is not None and self._loop is not self._core.home.loop:
                    return await OfLoop(function, self._loop)(argument) or b""
                end = await end_of(function, argument, getattr(argument, "deadline_s", 0))
                if end.error is not None:
                    raise end.error
            except Exception as error:
                hide_in_message(error, self._given.hidden_texts)
                raise
            return end.payload or b""

        return called

    async def _read_before(self) -> bytes:
        before, form = self.tool.before, self.tool.form_of_before
        assert before is not None

        def stored(value: Any) -> dict[str, Any]:
            kept, shape = form.stored(value)
            if lacks_parts(shape):
                warn_once(
                    self.tool,
                    "before= gave a secret or an excluded field, which is not stored: no undo could restore it",
                )
                raise UsageError("the value of before= has a secret or an excluded field, which the log does not store")
            return {"value": kept, "shape": shape}

        async def awaited(value: Awaitable[Any]) -> dict[str, Any]:
            return stored(await value)

        def plain(values: dict[str, Any]) -> Any:
            return awaited(value) if inspect.isawaitable(value := before(values)) else stored(value)

        async def of_coroutine(values: dict[str, Any]) -> dict[str, Any]:
            return await awaited(before(values))

        try:
            return await self._in_caller(of_coroutine if inspect.iscoroutinefunction(before) else plain)(
                self._given.values
            )
        except Exception as error:
            raise _BeforeFailedError from error

    async def _in_home(self, request: Request) -> Ended:
        if self.is_abandoned:
            raise OuterCallEndedError
        self._started = self._core.calls.start(request)
        self._started = await self._core.calls.wait(self._started)
        return self._started

    @contextmanager
    def _ending(self) -> Iterator[None]:
        """Convert the errors of a call that did not start."""
        try:
            yield
        except asyncio.CancelledError:
            self.is_abandoned = True
            raise
        except (BusyError, OuterCallEndedError, _BeforeFailedError, CallRefusedError, TooLargeError) as error:
            if isinstance(error, CallRefusedError) and error.reason is not Reason.OVERSIZED:
                raise
            cause = error.__cause__ if isinstance(error, _BeforeFailedError) and error.__cause__ else error
            if cause is not error:
                why = _failure_of("its before=", cause, self.tool)
            elif isinstance(error, CallRefusedError | TooLargeError):
                why = (
                    f"{'the old state is' if isinstance(error, EntryTooLargeError) else 'its arguments are'} too large"
                )
            else:
                why = str(error)
            self.not_done = no_effect(self.tool.name, None, why)
            raise self.not_done from cause
        finally:
            self.has_ended = not self.is_abandoned

    # ---- the function -----------------------------------------------------------------------------------------------

    def inside(self, call: RunningCall) -> AbstractContextManager[None]:
        """Around the tool's function. Fenced functions that it calls are its inner calls."""
        is_new_run = call.run.lineage.call_id != self._identity.first_id
        named = self._fence, call.run, self.tool.name, self._conversation
        return places.at(places.of_outer_call(*named, is_new_run=is_new_run, running=call))

    def body_of(self, args: tuple[Any, ...], named: dict[str, Any]) -> Callable[[RunningCall], Any]:
        """The body that calls the tool's function."""
        function = self.tool.function

        async def awaited(call: RunningCall) -> bytes:
            with self._raising(), self.inside(call):
                returned = await function(*args, **named)
            return self._payload(returned)

        def plain(call: RunningCall) -> bytes:
            with self._raising(), self.inside(call):
                returned = function(*args, **named)
            return self._payload(returned)

        return awaited if inspect.iscoroutinefunction(function) else plain

    @contextmanager
    def _raising(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.error = error
            if isinstance(error, self._asks):
                raise NoEffect({"asks": True}) from error
            if isinstance(error, self.tool.no_effect):
                raise NoEffect(described(error, self.tool.no_effect, self._given.hidden_texts)) from error
            raise

    def _payload(self, returned: Any) -> bytes:
        self.returned = returned
        if isinstance(returned, self._asks):
            raise NoEffect({"asks": True})
        said = stored_answer(self.tool, returned)
        form = self.tool.forms["return"]
        if form.is_annotated and not form.is_exact(returned, said["returned"], said.get("shape")):
            warn_once(
                self.tool, "the annotation cannot rebuild this tool's answer, so a repeated call gets another value"
            )
        if self.tool.refused is not None and self.tool.refused(returned):
            raise NoEffect(said | {"refused": True})
        return as_bytes(canonical_json(said))

    # ---- the answer -------------------------------------------------------------------------------------------------

    def answer(self, ended: Ended) -> Any:
        """The function's value for the caller. Raises the function's declared error, its question, or NotDone."""
        outcome, is_own = ended.outcome, ended.run is not None
        said = read(outcome.payload) if isinstance(outcome, Committed | Failed) else {}
        if isinstance(outcome, Committed) or "refused" in said:
            if isinstance(outcome, Committed) and self._place is not None and self._place.step.repeats:
                self._place.step.returned.add(self._what)
            return self._value(said, is_own=is_own and self.returned is not NOT_SAID)
        if "asks" in said and is_own:
            if self.error is None:
                return self.returned
            raise self.error
        self.not_done = self.failure(ended, self.error if is_own else declared_error(said, self.tool.no_effect))
        raise self.not_done from self.not_done.__cause__

    def failure(self, ended: Ended, cause: BaseException | None) -> NotDone:
        """The error for a call that ended without an answer."""
        outcome, tool = ended.outcome, self.tool
        if isinstance(outcome, Committed):
            error = answer_lost(tool.name, outcome)
        elif isinstance(outcome, Failed):
            error = no_effect(tool.name, outcome, read(outcome.payload).get("message", "it did not begin"))
        elif ended.run is not None and ended.run.phase is Phase.NOT_STARTED:
            error = given_up(tool.name, outcome, has_undo=True)
        else:
            error = given_up(tool.name, outcome, has_undo=tool.undo is not None)
        error.__cause__ = cause
        return error

    def _value(self, said: dict[str, Any], *, is_own: bool) -> Any:
        if is_own and (self.is_direct or self._asked is not None or self.tool.forms["return"].is_annotated):
            return self.returned
        rebuild = None if self._asked is None else self._asked.call.rebuild
        return value_of(self.tool, said, for_framework=self._asked is not None, rebuild=rebuild)

    def for_caller(self, error: NotDone, *, is_in_transaction: bool = False) -> BaseException:
        """The tool's own error, if the tool declares it. Otherwise NotDone."""
        cause = error.__cause__
        if error.is_without_effect and isinstance(cause, self.tool.no_effect):
            return cause
        if is_in_transaction and cause is not None and cause is self.error:
            error.__cause__ = MisplacedError(f"{self.tool.name} {_ANOTHER_THREAD}")
            error.__cause__.__cause__ = cause
            error.add_note(str(error.__cause__))
        return error

    def is_in_database_transaction(self) -> bool:
        """Whether the caller's thread is within Django's `transaction.atomic()`. It warns once."""
        django = sys.modules.get("django.db")
        with suppress(Exception):  # Django may be imported and not be configured
            if django is not None and any(one.in_atomic_block for one in django.connections.all(initialized_only=True)):
                warn_once(self.tool, f"this tool {_ANOTHER_THREAD}")
                return True
        return False

    async def take_back(self) -> NotDone | None:
        """See `places.CallInside`."""
        return await self._core.do(self._take_back, self.tool.name)

    def take_back_blocking(self) -> NotDone | None:
        """See `places.CallInside`."""
        return self._core.wait_for(self._take_back, self.tool.name)

    async def _take_back(self) -> NotDone | None:
        self.is_abandoned = True
        ended = None
        if self._started is not None:
            with suppress(BusyError, OuterCallEndedError, _BeforeFailedError):
                ended = await self._core.calls.take_back(self._started)
        return None if ended is None or isinstance(ended.outcome, Failed) else self.failure(ended, self.error)


def value_of(
    tool: FencedTool, said: dict[str, Any], *, for_framework: bool, rebuild: Callable[[Any], Any] | None = None
) -> Any:
    """The value of a stored answer. Without an annotation a program gets the JSON form, as in its first run."""
    form, returned, shape = tool.forms["return"], said.get("returned"), said.get("shape")
    if for_framework and isinstance(shape, list) and lacks_parts(shape):
        shape = shape[0]  # a model reads a secret's mask, as in the first run
    if form.is_annotated:
        return form.rebuilt(returned, shape)
    if not for_framework:
        return json_form(returned, shape)
    value = form.rebuilt(returned, shape)
    return value if rebuild is None else rebuild(value)


def _failure_of(option: str, error: BaseException, tool: FencedTool) -> str:
    """Only the message of a declared error is meant for the model."""
    return str(error) if isinstance(error, tool.no_effect) else f"{option} failed ({type(error).__name__})"


async def _awaited(value: Awaitable[Value]) -> Value:
    return await value


def _level_of_caller() -> int:
    """The `stacklevel` of the first frame outside of this package."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("epochfence."):
        frame, level = frame.f_back, level + 1
    return level
