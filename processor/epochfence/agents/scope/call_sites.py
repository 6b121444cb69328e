"""Track the scope in which a *fenced* function is called: one whose calls a `Fence` logs, times out and undoes.

Code that reruns after a crash must find its earlier calls in the log instead of repeating them. So a call's id comes
from where it is made, its `CallSite`, which also supplies its conversation and parent call. Sites nest:

    a model calls plan_trip                    create_model_call_site
      the fenced body of plan_trip runs        create_tool_site
        with fence.transaction(...):           create_transaction_site
          with fence.step(...):                enter_step
            book_flight(); book_hotel()        get_current_site

A *transaction* undoes its calls together if it fails. A *step* gives its calls an identity chosen by the application.
Each site copies its parent and overrides a few fields, and CURRENT_SITE holds the innermost. Its `CallNumbering` gives
each booking a number (*slot*), from which every process derives the same call id.
"""

import sys
from asyncio import CancelledError
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

from epochfence.agents.history.model_messages import FenceAwayError, NotDone
from epochfence.agents.history.turns import Turn
from epochfence.agents.scope.block_coverage import BlockExtent, find_block_frame, walk_stack
from epochfence.agents.tool_options import FencedTool, FenceInterface
from epochfence.calls.exclusive_runs import ExclusiveRun, SupersededError
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.calls.step_identity import StepSlots
from epochfence.calls.transactions import Transaction
from epochfence.clients import call_ids
from epochfence.errors import UsageError
from epochfence.protocol.conventions.request_metadata import (
    ModelCallRef,
    build_model_call_metadata,
    build_step_metadata,
)


@dataclass(frozen=True)
class CallIdentity:
    """Identifies a model's tool call.

    `scope` is the conversation or agent run, and `step` the model message. `ordinal` distinguishes calls that share a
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
    """A model's tool call, fenced or not. An agent framework's adapter creates it.

    `name`, `tool_call_id` and `arguments` are as the model sent them. Different arguments make a new call.
    """

    identity: Callable[[], CallIdentity]
    """Must return the same value on every attempt. Called only for fenced functions, and may raise UsageError."""
    name: str
    tool_call_id: str = ""
    arguments: Mapping[str, Any] | None = None
    tool: FencedTool | None = None
    """The requested tool, if known. If the framework invokes it twice, as on a retry, both count as this call."""
    asks: tuple[type, ...] = ()
    """Types that a tool raises or returns to request user input, before it has any effect."""
    undo_if_cancelled: bool = False
    """Abort the call on cancellation, for requests that will not be retried."""
    refuse_changes: bool = False
    """Raise CallConflictError if the identity is reused with different arguments."""
    rebuild: Callable[[Any], Any] | None = None
    """Converts a stored JSON result to the framework's type, if the function has no return annotation."""
    earlier: Callable[[], Iterable[CallIdentity]] | None = None
    """Returns the identities that older releases gave this call."""
    conversation: Callable[[], str | None] | None = None
    """Returns the conversation's id, or None if there is none. Defaults to the identity's `scope`."""
    turn: Callable[[], Turn | None] | None = None
    """Identifies the user message that the model is answering."""
    was_unconverted: bool = False
    """Whether an older release skipped converting `arguments` (say "7" to 7), which affects the deduplication key."""
    exclusive_run: ExclusiveRun | None = None
    """The current agent run, if only a conversation's newest run may start calls."""


@dataclass(frozen=True)
class ErrorAnswer:
    """Wraps the response of a framework that reports a tool's failure by returning rather than raising."""

    answer: Any


class EnclosedCall(Protocol):
    """A call of a fenced function that the framework made while handling the model's tool call."""

    is_direct: bool  # the model requested this very tool
    has_ended: bool

    @property
    def is_abandoned(self) -> bool:
        """Whether the caller has stopped waiting for the result."""

    @property
    def error_for_model(self) -> NotDone | None:
        """The failure to show to the model, if any."""

    async def roll_back(self) -> NotDone | None:
        """Roll back a call whose result will not reach the model. Return the error to show instead."""

    def roll_back_blocking(self) -> NotDone | None:
        """Blocking version of `roll_back`."""


@dataclass(eq=False)
class RunningModelCall:
    """A model's tool call while its framework runs it."""

    call: ModelCall
    fenced_calls: list[EnclosedCall] = field(default_factory=list)
    fatal_error: FenceAwayError | SupersededError | None = None
    """The log is unavailable, or a newer run took over. Stops the agent even if a tool or sub-agent caught it."""
    has_failed: bool = False
    """The framework has failed the call, so its tool must no longer start."""
    sub_agent_sites: set[str] = field(default_factory=set)
    """Hashed ids of the tool calls that its sub-agents made in this attempt. Crash recovery skips them."""
    request_count: int = 0
    """The number of fenced calls that were requested within it, at any depth."""


def short_hash(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:16]


class CallNumbering:
    """The counters of one step, transaction or tool body. `identity` returns the identity of its first call.

    With `deduplicate`, a second identical call gets the first one's result instead of running.
    """

    def __init__(self, identity: Callable[[], CallIdentity], *, deduplicate: bool) -> None:
        self._identity = identity
        self.deduplicate = deduplicate
        self._slots: dict[FenceInterface, StepSlots] = {}
        self._transaction_counts: dict[str, int] = {}
        self.returned_fingerprints: set[str] = set()
        """Fingerprints (of tool and arguments) of the calls that have returned, to warn of a repeat."""
        self.instance_by_fingerprint: dict[str, object] = {}
        """The `self` of each method call, so that calls on different objects are not merged."""

    def reset_for_retry(self) -> None:
        """Restart the numbering, so that the next attempt's calls match those of earlier attempts."""
        self._slots.clear()
        self._transaction_counts.clear()

    def next_transaction_position(self, fence: FenceInterface, name: str) -> tuple[str, int]:
        """Return (hash of the identity, count of earlier transactions with this name). `deduplicate` keeps it at 0."""
        occurrence = self._transaction_counts.get(name, 0)
        self._transaction_counts[name] = occurrence if self.deduplicate else occurrence + 1
        return self.get_slots(fence).name, occurrence

    def get_slots(self, fence: FenceInterface) -> StepSlots:
        """Return the allocator of this fence's numbered ids. Propagates UsageError from `identity`."""
        if fence not in self._slots:
            identity = self._identity()
            first_id = replace(identity, ordinal=0).call_id if identity.ordinal else identity.call_id

            def slot_id(slot: int) -> str:
                return replace(identity, ordinal=slot).call_id if slot else first_id

            self._slots.setdefault(fence, StepSlots(slot_id, short_hash(first_id), merges_duplicates=self.deduplicate))
        return self._slots[fence]


class CallSite(NamedTuple):
    """What a call of a `@fenced` function inherits from the code around it."""

    fence: FenceInterface
    numbering: CallNumbering  # supplies the ids of the calls made here
    conversation: Callable[[], str | None]

    # Set by a model's tool call.
    model_calls: tuple[RunningModelCall, ...] = ()  # outermost first. Each sub-agent adds one
    is_model_call: bool = False  # whether the innermost construct is a model's tool call

    # Set by a fenced tool or a transaction, which is the parent of the calls inside it.
    parent_execution: ToolExecution | None = None
    parent_fence: FenceInterface | None = None
    running_tool: ExecutionContext | None = None  # the innermost fenced tool
    tool_depth: int = 0  # how many of `model_calls` enclose `running_tool`
    salt: str = ""  # mixed into nested calls' ids if the parent was undone and runs again
    transaction: Transaction | None = None  # None if the parent is a tool

    blocks: "tuple[OpenBlock, ...]" = ()
    """The steps and transactions entered in the current tool, outermost first."""

    # Set by a step.
    abort_callbacks: set[Callable[[], None]] | None = None  # one per open call, with `on_cancel="undo"`
    tool_call_id: str | None = None

    @property
    def exclusive_run(self) -> ExclusiveRun | None:
        """The enclosing agent run, if it must start no more calls once a newer run takes over its conversation."""
        is_inside_started_tool = self.tool_depth > 0  # such a tool may complete, with all its nested calls
        if not self.model_calls or is_inside_started_tool:
            return None
        return self.model_calls[0].call.exclusive_run

    def register_request(self, tool: str, *, is_direct: bool) -> dict[str, Any]:
        """Count a new request, and return the metadata to log with it, by which it is found in a chat history."""
        for model_call in self.model_calls:
            model_call.request_count += 1
        if self.model_calls:
            metadata = build_model_call_metadata(self.path, self.tool_depth, is_direct=is_direct)
            find_turn = self.model_calls[0].call.turn  # identifies the user message being answered
            turn = None if find_turn is None else find_turn()
            return metadata if turn is None else metadata | turn.to_fields(self.conversation() or "")
        if self.tool_call_id is not None and self.running_tool is None:
            return build_step_metadata(self.tool_call_id, tool)
        return {}

    def apply_salt(self, identity: CallIdentity) -> CallIdentity:
        """Give a call in a rerun parent a new id. It would otherwise be taken for a retry of the undone call."""
        return replace(identity, step=f"{identity.step} {self.salt}") if self.salt else identity

    @property
    def path(self) -> list[ModelCallRef]:
        """The enclosing model calls as they are logged, outermost first."""
        path = []
        for model_call in self.model_calls:
            hashed_call_id = ""
            with suppress(UsageError):  # the adapter cannot identify this call
                hashed_call_id = short_hash(model_call.call.identity().call_id)
            path.append(ModelCallRef(hashed_call_id, model_call.call.tool_call_id, model_call.call.name))
        return path


CURRENT_SITE: ContextVar[CallSite | None] = ContextVar("epochfence_place", default=None)

IS_IN_UNDO: ContextVar[bool] = ContextVar("epochfence_undo", default=False)
"""Whether the running code is a tool's undo callback."""

SITE_FINDERS: list[Callable[[FenceInterface], CallSite | None]] = []
"""Fallbacks that adapters register to find the site when a tool runs outside their hooks, as in a worker."""


class _EnteredSite:
    def __init__(self, site: CallSite) -> None:
        self._site = site

    def __enter__(self) -> None:
        self._token = CURRENT_SITE.set(self._site)

    def __exit__(self, *_: object) -> None:
        CURRENT_SITE.reset(self._token)


def enter_site(site: CallSite) -> AbstractContextManager[None]:
    return _EnteredSite(site)


class OpenBlock:
    """Makes `site` current until `close`, for a `with fence.step(…)` or `with fence.transaction(…)` block."""

    def __init__(self, site: CallSite, parent_site: CallSite | None, extent: BlockExtent) -> None:
        self.extent = extent
        self.parent_site = parent_site
        self.site: CallSite | None = site._replace(blocks=(*site.blocks, self))
        self._token = CURRENT_SITE.set(self.site)
        if self.extent.generator is not None:
            _GENERATOR_BLOCKS.append(self)

    def encloses(self, site: CallSite | None) -> bool:
        return site is not None and self in site.blocks

    def close(self) -> None:
        """Close the block, possibly from a different context than the one that opened it."""
        # A generator may close its block while its consumer is in another block, whose site must not be reset.
        is_same_context = self.extent.generator is None or self.encloses(CURRENT_SITE.get())
        if is_same_context:
            try:
                CURRENT_SITE.reset(self._token)
            except ValueError:  # the token belongs to another context
                is_same_context = False
        if self.extent.generator is not None:
            _GENERATOR_BLOCKS.remove(self)
        self.extent.end(is_same_context=is_same_context)
        self.site = None  # breaks the reference cycle


_GENERATOR_BLOCKS: list[OpenBlock] = []


def get_current_site() -> CallSite | None:
    """Return the innermost site that really encloses the running code.

    CURRENT_SITE can be stale: a generator that yields inside a `with` block leaves it set for the code that iterates
    the generator. So return the site just outside the outermost block that the caller is not in.
    """
    site = CURRENT_SITE.get()
    if _GENERATOR_BLOCKS:
        site = _find_generator_site(site)
    if site is None:
        return None
    for open_block in site.blocks:  # outermost first
        if open_block.extent.is_caller_outside():
            return open_block.parent_site
    return site


def _find_generator_site(site: CallSite | None) -> CallSite | None:
    """Find a generator's block via the call stack, since a streaming response may resume it in another context."""
    newest_first = _GENERATOR_BLOCKS[::-1]
    for frame in walk_stack(sys._getframe()):
        for open_block in newest_first:
            if open_block.extent.generator is frame:
                return site if open_block.encloses(site) else open_block.site
    return site


def get_parent_site() -> CallSite | None:
    """Return the parent site for a new block, skipping a committed transaction that this task has outlived."""
    site = get_current_site()
    if site is None:
        return None
    for open_block in site.blocks:  # outermost first
        if open_block.extent.is_committed:
            return open_block.parent_site
    return site


def enter_fallback_site(fence: FenceInterface) -> AbstractContextManager[None]:
    """If there is no current site, enter the first one that SITE_FINDERS supply."""
    site = None
    if not get_current_site():
        site = next(filter(None, (find(fence) for find in SITE_FINDERS)), None)
    return nullcontext() if site is None else enter_site(site)


@contextmanager
def enter_step(
    fence: FenceInterface, identity: CallIdentity, *, deduplicate: bool, undo_if_cancelled: bool = False
) -> Iterator[None]:
    parent_site = get_parent_site()
    salted_identity = identity if parent_site is None else parent_site.apply_salt(identity)
    numbering = CallNumbering(lambda: salted_identity, deduplicate=deduplicate)
    site = _derive_site(parent_site, fence, numbering, lambda: identity.scope, tool_call_id=str(identity.tool_call_id))
    abort_callbacks: set[Callable[[], None]] = set()
    if undo_if_cancelled:
        site = site._replace(abort_callbacks=abort_callbacks)
    # If the step is in a generator, the code that iterates it also counts as inside.
    extent = BlockExtent(find_block_frame(sys._getframe(), "the step"), covers_consumer=True)
    open_block = OpenBlock(site, parent_site, extent)
    try:
        yield
    except (CancelledError, KeyboardInterrupt):
        # The cancellation does not reach calls in other tasks and threads, so abort them here.
        for abort in list(abort_callbacks):
            abort()
        raise
    finally:
        open_block.close()


def create_model_call_site(fence: FenceInterface, call: ModelCall) -> CallSite:
    """Create the site for a model's tool call. Sub-agents inherit the outermost call's conversation."""
    parent_site = get_parent_site()
    parent_calls = () if parent_site is None else parent_site.model_calls

    def conversation() -> str | None:
        with suppress(UsageError):
            return call.identity().scope if call.conversation is None else call.conversation()
        return None

    def nested_identity() -> CallIdentity:
        # The requested tool uses `call.identity` itself. Other fenced functions called here need different ids.
        identity = call.identity() if parent_site is None else parent_site.apply_salt(call.identity())
        return CallIdentity(identity.call_id, "beside", "inside")  # arbitrary words, but hashed into logged call_ids

    get_conversation = parent_site.conversation if parent_site is not None and parent_calls else conversation
    numbering = CallNumbering(nested_identity, deduplicate=False)
    calls = (*parent_calls, RunningModelCall(call))
    site = _derive_site(
        parent_site, fence, numbering, get_conversation, model_calls=calls, is_model_call=True, blocks=()
    )
    if parent_calls:
        parent_calls[-1].sub_agent_sites.add(site.path[-1].site_id)
    return site


def create_tool_site(
    fence: FenceInterface, call: ExecutionContext, name: str, parent_site: CallSite | None, *, is_rerun: bool
) -> CallSite:
    """Create the site for a fenced tool's body. `is_rerun`: an earlier execution made the same nested calls."""
    conversation = None if parent_site is None else parent_site.conversation()
    site = _create_site_under_call(fence, call.run, name, conversation, parent_site, is_rerun=is_rerun)
    return site._replace(running_tool=call, tool_depth=len(site.model_calls), transaction=None, blocks=())


def create_transaction_site(fence: FenceInterface, transaction: Transaction, parent_site: CallSite | None) -> CallSite:
    execution = transaction.outer  # the parent call that represents it in the log
    assert execution is not None
    conversation = (None if parent_site is None else parent_site.conversation()) or transaction.name
    is_rerun = transaction.number > 0  # an earlier transaction with this name was undone
    site = _create_site_under_call(fence, execution, "transaction", conversation, parent_site, is_rerun=is_rerun)
    return site._replace(transaction=transaction)


def _create_site_under_call(
    fence: FenceInterface,
    execution: ToolExecution,
    name: str,
    conversation: str | None,
    parent_site: CallSite | None,
    *,
    is_rerun: bool,
) -> CallSite:
    # A tool that pauses for user input resumes as a new call. `lineage` is the original call, so nested ids are stable.
    numbering = CallNumbering(lambda: CallIdentity(execution.lineage.call_id, name, "inside"), deduplicate=False)
    site = _derive_site(
        parent_site, fence, numbering, lambda: conversation, parent_execution=execution, parent_fence=fence
    )
    return site._replace(salt=short_hash(str(execution.lineage))) if is_rerun else site


def _derive_site(
    parent_site: CallSite | None,
    fence: FenceInterface,
    numbering: CallNumbering,
    conversation: Callable[[], str | None],
    **overrides: Any,
) -> CallSite:
    if parent_site is None:
        return CallSite(fence, numbering, conversation, **overrides)
    overrides.setdefault("is_model_call", False)
    return parent_site._replace(fence=fence, numbering=numbering, conversation=conversation, **overrides)
