"""Tracks the call site of a fenced function: a step, a model's tool call, a tool, or a transaction.

Sites are nested, and the context knows the innermost. It gives a call its identity, conversation and outer call.
"""

import inspect
import sys
from asyncio import CancelledError
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import wraps
from hashlib import sha256
from typing import Any, NamedTuple, Protocol, TypeVar, cast

from epochfence.agents.history.model_messages import FenceAwayError, NotDone
from epochfence.agents.history.step_outcomes import TOOL_CALL
from epochfence.agents.history.turns import Turn
from epochfence.agents.scope.block_coverage import Block, frame_of_block, stack_from
from epochfence.agents.tool_options import FencedTool, FenceInterface
from epochfence.calls.call_log import TRANSACTION, kind_of
from epochfence.calls.exclusive_runs import ExclusiveRun, SupersededError
from epochfence.calls.identity import Slots
from epochfence.calls.run_state import Run, RunningCall
from epochfence.calls.transactions import Transaction
from epochfence.clients import call_ids
from epochfence.errors import UsageError, must_be_function

Function = TypeVar("Function", bound=Callable[..., Any])


@dataclass(frozen=True)
class CallIdentity:
    """Identifies a tool call of a model.

    `scope`: the conversation or run. `step`: the model's message. `tool_call_id`: from the model. `ordinal`: the number
    of the call among those with the same tool_call_id in the message.
    """

    scope: str
    step: str
    tool_call_id: str
    ordinal: int = 0

    @property
    def call_id(self) -> str:
        """The call_id. It is the same in every process."""
        return call_ids.for_step(self.scope, self.step, self.tool_call_id, self.ordinal)


@dataclass(frozen=True)
class ModelCall:
    """One tool call of a model, fenced or not. An adapter gives it to `Fence.around`.

    - `identity`: returns the same in every try of the call. Its scope is the conversation. It is only called for a
      fenced function, and may raise UsageError.
    - `name`, `tool_call_id`, `arguments`: as the model gave them. Other arguments make a new call.
    - `tool`: the fenced tool that this call is known to be. A second start of it is a repetition. Each other fenced
      function that runs inside is a call of its own.
    - `asks`: types of questions to a user, which a tool raises or returns before it has an effect.
    - `undo_if_cancelled`: end a call if its request is cancelled, because the request will not be repeated.
    - `refuse_changes`: other arguments under the same identity raise CallConflictError.
    - `rebuild`: converts the JSON of a repeated answer to the framework's type, if the function has no annotation.
    - `earlier`: identities that a released version gave this call.
    - `conversation`: returns the conversation if it is not the scope. None from it means that there is none.
    - `turn`: returns the turn in which the model has made the call, as in `History.turn`.
    - `was_unconverted`: a released version gave the tool `arguments` as they are, and made its key from them.
    - `exclusive_run`: the one that `turn_of` has got, if the run is exclusive.
    """

    identity: Callable[[], CallIdentity]
    name: str
    tool_call_id: str = ""
    arguments: Mapping[str, Any] | None = None
    tool: FencedTool | None = None
    asks: tuple[type, ...] = ()
    undo_if_cancelled: bool = False
    refuse_changes: bool = False
    rebuild: Callable[[Any], Any] | None = None
    earlier: Callable[[], Iterable[CallIdentity]] | None = None
    conversation: Callable[[], str | None] | None = None
    turn: Callable[[], Turn | None] | None = None
    was_unconverted: bool = False
    exclusive_run: ExclusiveRun | None = None


@dataclass(frozen=True)
class ErrorAnswer:
    """A framework's answer for a failed tool, if the framework does not raise an error."""

    answer: Any


def short(text: str) -> str:
    """A short name for a site, for the entries of a conversation."""
    return sha256(text.encode()).hexdigest()[:16]


class Step:
    """The calls of one try of a block. `identity` gives the identity of its first call.

    With `repeats`, an equal call is a repetition. Otherwise it is a call of its own.
    """

    def __init__(self, identity: Callable[[], CallIdentity], *, repeats: bool) -> None:
        self._identity = identity
        self.repeats = repeats
        self._slots: dict[FenceInterface, Slots] = {}
        self._transactions: dict[str, int] = {}
        self.returned: set[str] = set()
        """The calls that have returned an answer."""
        self.owners: dict[str, object] = {}
        """The object of each call of a method."""

    def begin_again(self) -> None:
        """Begin another try of the block. Its calls repeat the calls of the earlier tries."""
        self._slots.clear()
        self._transactions.clear()

    def position_of_transaction(self, fence: FenceInterface, name: str) -> tuple[str, int]:
        """The name of the step, and the number of earlier transactions in it that had this name and are other ones."""
        earlier = self._transactions.get(name, 0)
        self._transactions[name] = earlier + (not self.repeats)
        return self.slots(fence).name, earlier

    def slots(self, fence: FenceInterface) -> Slots:
        """The slots of the step in the log of a fence. Raises UsageError if the step has no identity."""
        if fence not in self._slots:
            first = self._identity()
            first_id = replace(first, ordinal=0).call_id if first.ordinal else first.call_id

            def slot_id(slot: int) -> str:
                if slot:
                    return replace(first, ordinal=slot).call_id
                return first_id

            self._slots.setdefault(fence, Slots(slot_id, short(first_id), repeats=self.repeats))
        return self._slots[fence]


class EnclosedCall(Protocol):
    """A fenced call that was made directly within a model's tool call."""

    is_direct: bool
    is_abandoned: bool
    has_ended: bool
    not_done: NotDone | None

    async def take_back(self) -> NotDone | None:
        """End the call, because the model will not get its answer. Returns the text for the model."""

    def take_back_blocking(self) -> NotDone | None:
        """`take_back` for a thread."""


@dataclass(eq=False)
class RunningModelCall:
    """A model's tool call while its framework runs it."""

    call: ModelCall
    inside: list[EnclosedCall] = field(default_factory=list)
    fatal: FenceAwayError | SupersededError | None = None
    """An error that must end the run, even if a tool or a sub-agent has caught it."""
    has_failed: bool = False
    """The framework has ended the call with an error. Its tool may not start any more."""
    nested: set[str] = field(default_factory=set)
    """The short names of the calls that its sub-agents have made in this try. No crash has lost these."""
    requests: int = 0
    """The number of fenced calls that were requested within it, at any depth."""


class CallSite(NamedTuple):
    """The facts that a call gets from the blocks, tools and model's calls around it.

    - `asked`: the model's calls around the site, outermost first. `is_asked`: the last of them is the site itself.
    - `outer`: the run of the tool or transaction around it, and `outer_fence` the fence of that.
    - `running`: the fenced tool around it. It began within `running_depth` calls of a model.
    - `salt`: separates the calls of a new run from those of an earlier run that was undone.
    - `transaction`: the transaction whose run is `outer`.
    - `blocks`: the steps and transactions around the site, within its tool, outermost first.
    - `undone_if_cancelled`: within a step with `on_cancel="undo"`, a function for each open call that gives it up.
    - `tool_call_id`: that of the innermost `fence.step`.
    """

    fence: FenceInterface
    step: Step
    conversation: Callable[[], str | None]
    asked: tuple[RunningModelCall, ...] = ()
    is_asked: bool = False
    outer: Run | None = None
    outer_fence: FenceInterface | None = None
    running: RunningCall | None = None
    running_depth: int = 0
    salt: str = ""
    transaction: Transaction | None = None
    blocks: "tuple[OpenBlock, ...]" = ()
    undone_if_cancelled: set[Callable[[], None]] | None = None
    tool_call_id: str | None = None

    @property
    def exclusive_run(self) -> ExclusiveRun | None:
        """The run that must be current for a call to start here. A fenced tool that has started may finish its work."""
        if not self.asked or self.running_depth:
            return None
        return self.asked[0].call.exclusive_run

    def note_for(self, tool: str, *, is_direct: bool) -> dict[str, Any]:
        """The fields by which a history finds a call that is made here. The model's calls around count the request."""
        for asked in self.asked:
            asked.requests += 1
        if self.asked:
            note = {"path": self.path, "direct": is_direct, "inside": self.running_depth}
            find_turn = self.asked[0].call.turn
            turn = None if find_turn is None else find_turn()
            return note if turn is None else note | turn.to_fields(self.conversation() or "")
        if self.tool_call_id is not None and self.running is None:
            return {TOOL_CALL: [self.tool_call_id, tool]}
        return {}

    def salted(self, identity: CallIdentity) -> CallIdentity:
        """An identity that a program or a framework has given here."""
        if self.salt:
            return replace(identity, step=f"{identity.step} {self.salt}")
        return identity

    @property
    def path(self) -> list[list[str]]:
        """For each model's call around the site: its short name, its tool_call_id and its tool's name."""
        path = []
        for asked in self.asked:
            name = ""
            with suppress(UsageError):
                name = short(asked.call.identity().call_id)
            path.append([name, asked.call.tool_call_id, asked.call.name])
        return path


CURRENT: ContextVar[CallSite | None] = ContextVar("epochfence_place", default=None)

IS_IN_UNDO: ContextVar[bool] = ContextVar("epochfence_undo", default=False)

SITE_FINDERS: list[Callable[[FenceInterface], CallSite | None]] = []
"""Each gives the site of a function that a framework calls outside of every hook, such as in a worker, or None."""


class _EnteredSite:
    def __init__(self, site: CallSite) -> None:
        self._site = site

    def __enter__(self) -> None:
        self._token = CURRENT.set(self._site)

    def __exit__(self, *_: object) -> None:
        CURRENT.reset(self._token)


def at(site: CallSite) -> AbstractContextManager[None]:
    """Make a site the innermost for a block."""
    return _EnteredSite(site)


class OpenBlock:
    """A step or a transaction, which is the innermost site from now until `close`. `around` is the site outside."""

    def __init__(self, site: CallSite, around: CallSite | None, block: Block) -> None:
        self.block = block
        self.around = around
        self.site: CallSite | None = site._replace(blocks=(*site.blocks, self))
        self._token = CURRENT.set(self.site)
        if self.block.generator is not None:
            _IN_GENERATORS.append(self)

    def close(self) -> None:
        """End the block, in any context."""
        innermost = CURRENT.get()
        # A generator may end its block while its reader is within a block of its own.
        is_in_its_context = self.block.generator is None or (innermost is not None and self in innermost.blocks)
        if is_in_its_context:
            try:
                CURRENT.reset(self._token)
            except ValueError:
                is_in_its_context = False
        if self.block.generator is not None:
            _IN_GENERATORS.remove(self)
        self.block.end(is_in_its_context=is_in_its_context)
        self.site = None  # it refers to this object, and a cycle is costly to free


_IN_GENERATORS: list[OpenBlock] = []
"""The open blocks of generators, oldest first."""


def current() -> CallSite | None:
    """The innermost site of the running code."""
    site = CURRENT.get()
    if _IN_GENERATORS:
        site = _of_running_generator(site)
    for opened in () if site is None else site.blocks:
        if opened.block.is_left():
            return opened.around
    return site


def _of_running_generator(site: CallSite | None) -> CallSite | None:
    """A generator may be resumed in another context, as a streaming response is. It is still within its block."""
    newest_first = _IN_GENERATORS[::-1]
    for frame in stack_from(sys._getframe()):
        for opened in newest_first:
            if opened.block.generator is frame:
                if site is not None and opened in site.blocks:
                    return site
                return opened.site
    return site


def around_new_block() -> CallSite | None:
    """The site around a block that begins now. A task may outlive the committed transaction that has started it."""
    site = current()
    for opened in () if site is None else site.blocks:
        if opened.block.has_ended_well:
            return opened.around
    return site


def carry(function: Function) -> Function:
    """Bind a function to the present step, transaction or fenced tool, so that another thread can run it there.

    A thread does not inherit the context of the code that starts it. Without this, its calls are outside.

    Example:

        from concurrent.futures import ThreadPoolExecutor
        from epochfence.agents import Fence, carry, fenced, this_call

        shipped = {}

        @fenced(undo=lambda undo: shipped.pop(undo.uuid, None))
        def ship(parcel: str) -> None:
            shipped[this_call().uuid] = parcel

        with Fence.start([ship]) as fence, fence.transaction("order-5"), ThreadPoolExecutor() as pool:
            list(pool.map(carry(ship), ["box 1", "box 2"]))
        assert len(shipped) == 2
    """
    must_be_function(function, "the argument of carry")
    found = current()
    if found is None:
        raise UsageError("carry() was called outside of any step, transaction or fenced tool, and has nothing to carry")
    site = found._replace(blocks=())

    @wraps(function)
    async def awaited(*args: Any, **named: Any) -> Any:
        with at(site):
            return await function(*args, **named)

    @wraps(function)
    def plain(*args: Any, **named: Any) -> Any:
        with at(site):
            return function(*args, **named)

    return cast(Function, awaited if inspect.iscoroutinefunction(function) else plain)


def found_for(fence: FenceInterface) -> AbstractContextManager[None]:
    """Outside of any site, a block in the one that SITE_FINDERS know."""
    found = None
    if not current():
        found = next(filter(None, (find(fence) for find in SITE_FINDERS)), None)
    if found is None:
        return nullcontext()
    return at(found)


def _within(
    around: CallSite | None, fence: FenceInterface, step: Step, conversation: Callable[[], str | None], **changed: Any
) -> CallSite:
    if around is None:
        return CallSite(fence, step, conversation, **changed)
    changed.setdefault("is_asked", False)
    return around._replace(fence=fence, step=step, conversation=conversation, **changed)


@contextmanager
def in_step(
    fence: FenceInterface, identity: CallIdentity, *, repeats: bool, undo_if_cancelled: bool = False
) -> Iterator[None]:
    """The block of `fence.step`."""
    around = around_new_block()
    first = identity if around is None else around.salted(identity)
    site = _within(
        around,
        fence,
        Step(lambda: first, repeats=repeats),
        lambda: identity.scope,
        tool_call_id=str(identity.tool_call_id),
    )
    open_calls: set[Callable[[], None]] = set()
    if undo_if_cancelled:
        site = site._replace(undone_if_cancelled=open_calls)
    opened = OpenBlock(site, around, Block(frame_of_block(sys._getframe(), "the step"), holds_reader=True))
    try:
        yield
    except (CancelledError, KeyboardInterrupt):
        for give_up in list(open_calls):  # those in other tasks and threads, which the cancellation has not reached
            give_up()
        raise
    finally:
        opened.close()


def of_model_call(fence: FenceInterface, call: ModelCall) -> CallSite:
    """The site within a model's tool call. A sub-agent belongs to the conversation of the outermost."""
    around = around_new_block()
    outside = () if around is None else around.asked

    def conversation() -> str | None:
        with suppress(UsageError):
            if call.conversation is None:
                return call.identity().scope
            return call.conversation()
        return None

    def beside() -> CallIdentity:
        identity = call.identity() if around is None else around.salted(call.identity())
        return CallIdentity(identity.call_id, "beside", "inside")

    inherited = around.conversation if around is not None and outside else conversation
    step = Step(beside, repeats=False)
    site = _within(around, fence, step, inherited, asked=(*outside, RunningModelCall(call)), is_asked=True, blocks=())
    if outside:
        outside[-1].nested.add(site.path[-1][0])
    return site


def of_tool(
    fence: FenceInterface, call: RunningCall, name: str, around: CallSite | None, *, is_new_run: bool
) -> CallSite:
    """The site within a fenced tool. `is_new_run`: an earlier run had the same inner calls."""
    conversation = None
    if around is not None:
        conversation = around.conversation()
    site = _of_outer_call(fence, call.run, name, conversation, around, is_new_run=is_new_run)
    return site._replace(running=call, running_depth=len(site.asked), transaction=None, blocks=())


def of_transaction(fence: FenceInterface, transaction: Transaction, around: CallSite | None) -> CallSite:
    """The site within a transaction that has begun."""
    run = transaction.outer
    assert run is not None
    conversation = (None if around is None else around.conversation()) or transaction.name
    site = _of_outer_call(fence, run, "transaction", conversation, around, is_new_run=transaction.number > 0)
    return site._replace(transaction=transaction)


def _of_outer_call(
    fence: FenceInterface, run: Run, name: str, conversation: str | None, around: CallSite | None, *, is_new_run: bool
) -> CallSite:
    step = Step(lambda: CallIdentity(run.lineage.call_id, name, "inside"), repeats=False)
    site = _within(around, fence, step, lambda: conversation, outer=run, outer_fence=fence)
    if is_new_run:
        return site._replace(salt=short(str(run.lineage)))
    return site


def note_fatal(error: FenceAwayError | SupersededError) -> None:
    """Let each model's call around the running code end with this error, because a sub-agent may hide it."""
    site = current()
    for asked in () if site is None else site.asked:
        asked.fatal = asked.fatal or error


def tools_around(fence: FenceInterface) -> list[str]:
    """The call_ids of the fence's tools within which this is called."""
    site = current()
    chain = [] if site is None or site.outer is None or site.outer_fence is not fence else site.outer.chain
    return [run.call_id for run in chain if kind_of(run.call_id) != TRANSACTION]


def current_conversation() -> str | None:
    """The conversation of the step, the model's tool call or the transaction in which this is called."""
    site = current()
    if site is None:
        return None
    return site.conversation()


def current_model_call() -> ModelCall | None:
    """The model's tool call within which this is called, or None."""
    site = current()
    if site is not None and site.asked:
        return site.asked[-1].call
    return None


def this_call() -> RunningCall:
    """The present call, for the function of a fenced tool. Send its `idempotency_key` and `token` with each request.

    `this_call().heartbeat()` starts the timeout anew, if the tool has a `max_timeout`.
    """
    site = current()
    if site is None or site.running is None:
        raise UsageError("this_call() is for the function of a fenced tool, while the fence runs it")
    return site.running
