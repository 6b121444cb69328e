"""Track the scope in which a fenced function is called.

A `CallSite` gives a call its identity, conversation and parent call. Four things open a new site: `fence.step`,
`fence.transaction`, a model's tool call, and a running fenced tool. Sites nest, and a context variable holds the
innermost one.

Calls made by code rather than by a model take numbered *slots* in their site's step. Slot ids are deterministic, so
code that reruns after a crash finds its earlier calls in the log instead of repeating them.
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
from epochfence.calls.call_log import TRANSACTION, parse_call_kind
from epochfence.calls.exclusive_runs import ExclusiveRun, SupersededError
from epochfence.calls.identity import StepSlots
from epochfence.calls.run_state import Run, RunningCall
from epochfence.calls.transactions import Transaction
from epochfence.clients import call_ids
from epochfence.errors import UsageError, must_be_function

Function = TypeVar("Function", bound=Callable[..., Any])


@dataclass(frozen=True)
class CallIdentity:
    """Identifies a model's tool call.

    `scope` is the conversation or run, and `step` the model message. `ordinal` distinguishes calls that share a
    `tool_call_id` within that message.
    """

    scope: str
    step: str
    tool_call_id: str
    ordinal: int = 0

    @property
    def call_id(self) -> str:
        """The derived call_id, which is the same in every process."""
        return call_ids.for_step(self.scope, self.step, self.tool_call_id, self.ordinal)


@dataclass(frozen=True)
class ModelCall:
    """A model's tool call, fenced or not. Adapters pass it to `Fence.around`.

    - `identity`: must return the same value on every attempt. Its scope is the conversation. Called only for fenced
      functions, and may raise UsageError.
    - `name`, `tool_call_id`, `arguments`: as the model sent them. Different arguments make a new call.
    - `tool`: the fenced tool being called, if known. Invoking it again is deduplicated. Any other fenced function
      invoked inside is a separate call.
    - `asks`: types that a tool raises or returns to request user input, before it has any effect.
    - `undo_if_cancelled`: abort the call on cancellation, for requests that will not be retried.
    - `refuse_changes`: raise CallConflictError if the identity is reused with different arguments.
    - `rebuild`: converts a replayed JSON result to the framework's type, if the function has no annotation.
    - `earlier`: returns the identities that older releases gave this call.
    - `conversation`: returns the conversation if it differs from the scope, or None if there is none.
    - `turn`: returns the turn in which the model made the call, as in `History.turn`.
    - `was_unconverted`: an older release passed `arguments` to the tool unconverted, and derived the key from them.
    - `exclusive_run`: for an exclusive run, the object that was passed to `turn_of`.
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
    """Wraps the response of a framework that reports a tool's failure by returning rather than raising."""

    answer: Any


def short(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:16]


class Step:
    """Tracks the calls in one attempt of a block. `identity` returns the identity of the first call.

    With `deduplicate`, a second identical call gets the first one's result instead of running.
    """

    def __init__(self, identity: Callable[[], CallIdentity], *, repeats: bool) -> None:
        self._identity = identity
        self.repeats = repeats
        self._slots: dict[FenceInterface, StepSlots] = {}
        self._transactions: dict[str, int] = {}
        self.returned: set[str] = set()
        """Fingerprints of the calls that have returned a result."""
        self.owners: dict[str, object] = {}
        """The `self` of each method call, by fingerprint."""

    def begin_again(self) -> None:
        """Restart the numbering, so that the next attempt's calls match those of earlier attempts."""
        self._slots.clear()
        self._transactions.clear()

    def position_of_transaction(self, fence: FenceInterface, name: str) -> tuple[str, int]:
        """Return (step name, index among the step's transactions with this name). With `deduplicate` the index is 0."""
        earlier = self._transactions.get(name, 0)
        self._transactions[name] = earlier + (not self.repeats)
        return self.slots(fence).name, earlier

    def slots(self, fence: FenceInterface) -> StepSlots:
        """Return the step's slots for this fence. Raises UsageError if the step has no identity."""
        if fence not in self._slots:
            first = self._identity()
            first_id = replace(first, ordinal=0).call_id if first.ordinal else first.call_id

            def slot_id(slot: int) -> str:
                if slot:
                    return replace(first, ordinal=slot).call_id
                return first_id

            self._slots.setdefault(fence, StepSlots(slot_id, short(first_id), merges_duplicates=self.repeats))
        return self._slots[fence]


class EnclosedCall(Protocol):
    """A fenced call that was made directly within a model's tool call."""

    is_direct: bool
    is_abandoned: bool
    has_ended: bool
    not_done: NotDone | None

    async def take_back(self) -> NotDone | None:
        """Roll back a call whose result will not reach the model. Return the error to show instead."""

    def take_back_blocking(self) -> NotDone | None:
        """Blocking version of `roll_back`."""


@dataclass(eq=False)
class RunningModelCall:
    """A model's tool call while its framework runs it."""

    call: ModelCall
    inside: list[EnclosedCall] = field(default_factory=list)
    fatal: FenceAwayError | SupersededError | None = None
    """An error that must end the run, even if a tool or a sub-agent has caught it."""
    has_failed: bool = False
    """The framework has failed the call, so its tool must no longer start."""
    nested: set[str] = field(default_factory=set)
    """Site ids of its sub-agents' calls in this attempt, which cannot have been lost in a crash."""
    requests: int = 0
    """The number of fenced calls that were requested within it, at any depth."""


class CallSite(NamedTuple):
    """The context that a call inherits from its enclosing blocks, tools and model calls.

    - `model_calls`: the enclosing model tool calls, outermost first. Each sub-agent adds one.
    - `is_model_call`: the last of them opened this site.
    - `parent_run`, `parent_fence`: the enclosing tool call or transaction, and its fence.
    - `running_tool`, `tool_depth`: the enclosing fenced tool, and `len(model_calls)` when it started.
    - `salt`: gives a rerun's calls different ids from those of an earlier run that was undone.
    - `transaction`: set if `parent_run` is a transaction.
    - `blocks`: the enclosing steps and transactions inside the current tool, outermost first.
    - `abort_callbacks`: one per open call, in a step with `on_cancel="undo"`.
    - `tool_call_id`: from the innermost `fence.step`.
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
        """The run that must still be current for a call to start. None in a fenced tool, which may always finish."""
        if not self.asked or self.running_depth:
            return None
        return self.asked[0].call.exclusive_run

    def note_for(self, tool: str, *, is_direct: bool) -> dict[str, Any]:
        """Count a new request, and return the ledger metadata used to match it to a chat history."""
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
        if self.salt:
            return replace(identity, step=f"{identity.step} {self.salt}")
        return identity

    @property
    def path(self) -> list[list[str]]:
        """One [site id, tool_call_id, tool name] per enclosing model call. The site id is a hash of its identity."""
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
"""Fallbacks that adapters register to find the site when a tool runs outside their hooks, as in a worker."""


class _EnteredSite:
    def __init__(self, site: CallSite) -> None:
        self._site = site

    def __enter__(self) -> None:
        self._token = CURRENT.set(self._site)

    def __exit__(self, *_: object) -> None:
        CURRENT.reset(self._token)


def at(site: CallSite) -> AbstractContextManager[None]:
    return _EnteredSite(site)


class OpenBlock:
    """Makes a step or transaction the current site from construction until `close`."""

    def __init__(self, site: CallSite, around: CallSite | None, block: Block) -> None:
        self.block = block
        self.around = around
        self.site: CallSite | None = site._replace(blocks=(*site.blocks, self))
        self._token = CURRENT.set(self.site)
        if self.block.generator is not None:
            _IN_GENERATORS.append(self)

    def close(self) -> None:
        """Close the block, possibly from a different context than the one that opened it."""
        innermost = CURRENT.get()
        # A generator may close its block while its consumer is in another block, whose site must not be reset.
        is_in_its_context = self.block.generator is None or (innermost is not None and self in innermost.blocks)
        if is_in_its_context:
            try:
                CURRENT.reset(self._token)
            except ValueError:
                is_in_its_context = False
        if self.block.generator is not None:
            _IN_GENERATORS.remove(self)
        self.block.end(is_in_its_context=is_in_its_context)
        # Break the reference cycle.
        self.site = None


_IN_GENERATORS: list[OpenBlock] = []


def current() -> CallSite | None:
    """Return the innermost site, skipping blocks that the context still holds but the running code has left."""
    site = CURRENT.get()
    if _IN_GENERATORS:
        site = _of_running_generator(site)
    for opened in () if site is None else site.blocks:
        if opened.block.is_left():
            return opened.around
    return site


def _of_running_generator(site: CallSite | None) -> CallSite | None:
    """Find a generator's block via the call stack, since a streaming response may resume it in another context."""
    newest_first = _IN_GENERATORS[::-1]
    for frame in stack_from(sys._getframe()):
        for opened in newest_first:
            if opened.block.generator is frame:
                if site is not None and opened in site.blocks:
                    return site
                return opened.site
    return site


def around_new_block() -> CallSite | None:
    """Return the parent site for a new block, skipping a committed transaction that this task has outlived."""
    site = current()
    for opened in () if site is None else site.blocks:
        if opened.block.has_ended_well:
            return opened.around
    return site


def carry(function: Function) -> Function:
    """Bind a function to the current step, transaction or fenced tool, so that another thread can run it there.

    A thread does not inherit the context of the code that starts it. Without this, its calls escape that scope.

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
    """If there is no current site, enter the first one that SITE_FINDERS supply."""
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
    """Implement `fence.step`."""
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
        # The cancellation does not reach calls in other tasks and threads, so abort them here.
        for give_up in list(open_calls):
            give_up()
        raise
    finally:
        opened.close()


def of_model_call(fence: FenceInterface, call: ModelCall) -> CallSite:
    """Create the site for a model's tool call. Sub-agents inherit the outermost call's conversation."""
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
    """Create the site for a fenced tool's body. `is_rerun`: an earlier run made the same nested calls."""
    conversation = None
    if around is not None:
        conversation = around.conversation()
    site = _of_outer_call(fence, call.run, name, conversation, around, is_new_run=is_new_run)
    return site._replace(running=call, running_depth=len(site.asked), transaction=None, blocks=())


def of_transaction(fence: FenceInterface, transaction: Transaction, around: CallSite | None) -> CallSite:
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
    """Make every enclosing model call fail with this error, even if a sub-agent swallows it."""
    site = current()
    for asked in () if site is None else site.asked:
        asked.fatal = asked.fatal or error


def tools_around(fence: FenceInterface) -> list[str]:
    """Return the call_ids of this fence's enclosing tool calls, excluding transactions."""
    site = current()
    chain = [] if site is None or site.outer is None or site.outer_fence is not fence else site.outer.chain
    return [run.call_id for run in chain if parse_call_kind(run.call_id) != TRANSACTION]


def current_conversation() -> str | None:
    """Return the conversation of the enclosing step, model tool call or transaction, or None."""
    site = current()
    if site is None:
        return None
    return site.conversation()


def current_model_call() -> ModelCall | None:
    """Return the innermost enclosing model tool call, or None."""
    site = current()
    if site is not None and site.asked:
        return site.asked[-1].call
    return None


def this_call() -> RunningCall:
    """Return the running call from inside a fenced tool. Send its `idempotency_key` and `token` with each request.

    `this_call().heartbeat()` restarts the timeout, if the tool has a `max_timeout`.
    """
    site = current()
    if site is None or site.running is None:
        raise UsageError("this_call() is for the function of a fenced tool, while the fence runs it")
    return site.running
