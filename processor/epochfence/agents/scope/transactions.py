"""The context manager behind `fence.transaction`: a `with` block whose calls are undone together if it fails.

If it books a flight and then raises, `calls.transactions` cancels the flight, on the fence's own event loop.

1. `_begin` logs the transaction as a call of its own.
2. `_enter` makes it the current *call site*, a context variable from which the block's calls learn their parent.
3. On exit, `_exit_scope` resets that variable, and `Transaction.end` commits or rolls back.
4. `_report_outcome` raises if the commit failed, or adds notes to the block's exception that say what was undone.

A call that runs meanwhile but outside the block is not undone. That is easy to miss, so the notes name those calls too.
"""

import sys
from collections import Counter
from functools import partial
from types import FrameType, TracebackType

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.fence_hints import has_timed_out
from epochfence.agents.history.model_messages import FenceAwayError, NotDone, build_aborted_error, build_no_effect_error
from epochfence.agents.scope.awaiters import get_running_future
from epochfence.agents.scope.block_coverage import BlockExtent, find_block_frame
from epochfence.agents.scope.current_site import OpenBlock, get_parent_site
from epochfence.agents.scope.host_warnings import COVERS_READER_HINT, UndeclaredScope
from epochfence.agents.scope.site import CallSite
from epochfence.agents.scope.site_builders import create_transaction_site
from epochfence.agents.tool_options import FenceInterface
from epochfence.calls import BusyError, NotUndone, OuterCallEndedError
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.request import CallResult
from epochfence.calls.transactions import Transaction
from epochfence.clients.outcomes import Committed, Compensated, Escalated, Failed
from epochfence.errors import UsageError
from epochfence.logger import Logger
from epochfence.system.event_loops import find_running_loop

log = Logger()

_MAX_LISTED_CALLS = 10
_TIMEOUT_HINT = "The transaction timed out. If its block needs longer, write fence.transaction(NAME, timeout=SECONDS)."


class TransactionBlock:
    """A single-use context manager, sync or async. It may exit in a different thread or task than it entered.

    `call_id` is set on entry. If a generator yields inside the block, the code that iterates over it is its *reader*.
    `covers_reader` says whether the reader's calls belong to the transaction. None excludes them, but warns.
    """

    def __init__(
        self, fence: FenceInterface, core: RuntimeBridge, name: str, timeout_ms: int, covers_reader: bool | None = None
    ) -> None:
        self._fence = fence
        self._bridge = core
        self._name = name
        self._label = f"the transaction {name}"
        self._transaction = core.runtime.transaction(name, timeout_ms)
        self._open_block: OpenBlock | None = None
        self._covers_reader = covers_reader
        self._is_used = False
        self._checks = _UsageChecks(name, covers_reader)
        self.call_id = ""

    async def __aenter__(self) -> "TransactionBlock":
        frame = self._claim_frame(sys._getframe(1))
        parent_site = get_parent_site()
        await self._bridge.run(partial(self._begin, parent_site), self._label)
        return self._enter(parent_site, frame)

    def __enter__(self) -> "TransactionBlock":
        frame = self._claim_frame(sys._getframe(1))
        parent_site = get_parent_site()
        self._bridge.run_blocking(partial(self._begin, parent_site), "fence.transaction")
        return self._enter(parent_site, frame)

    def _claim_frame(self, caller: FrameType) -> FrameType:
        """Return the frame of the user's `with` statement, which shows whether the block is in a generator."""
        if self._is_used:
            raise UsageError("a transaction can only be used once: call fence.transaction again")
        self._is_used = True
        return find_block_frame(caller, self._label, covers_reader=self._covers_reader)

    async def _begin(self, parent_site: CallSite | None) -> None:
        try:
            if parent_site is None:
                failed_start = await self._transaction.begin(conversation=None, outer=None)
            else:
                parent_execution = None
                if parent_site.parent_fence is self._fence:
                    parent_execution = parent_site.parent_execution
                    self._transaction.enclosing = parent_site.transaction
                # The model message being handled, and a counter within it, give a retry the same call_id.
                step, occurrence = parent_site.numbering.next_transaction_position(self._fence, self._name)
                failed_start = await self._transaction.begin(
                    parent_site.conversation(), parent_execution, step, occurrence
                )
        except (BusyError, OuterCallEndedError) as error:
            raise build_no_effect_error(self._label, outcome=None, message=str(error)) from None
        if failed_start is not None:
            self._raise_unless_committed(failed_start)

    def _enter(self, parent_site: CallSite | None, frame: FrameType) -> "TransactionBlock":
        own_call = self._transaction.outer
        assert own_call is not None
        self.call_id = own_call.call_id
        self._transaction.block_future = get_running_future()
        site = create_transaction_site(self._fence, self._transaction, parent_site)
        covers_consumer = self._covers_reader is True
        block = BlockExtent(frame, covers_consumer=covers_consumer, is_declared=covers_consumer)
        self._open_block = OpenBlock(site, parent_site, block)
        self._checks.on_enter(block, self.call_id)
        self._bridge.unscoped_calls[self] = self._checks.unscoped_calls
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        self._exit_scope(error)
        if self._transaction.is_repeated:
            self._finish_replay(error)
            return
        try:
            call_result, not_undone = await self._bridge.run(partial(self._transaction.end, error), self._label)
        except FenceAwayError as unavailable:
            self._report_unavailable(unavailable, error)
        except BaseException as interruption:
            self._bridge.call_soon(partial(self._transaction.abort, interruption))
            raise
        else:
            self._report_outcome(call_result, not_undone, error)

    def __exit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        self._exit_scope(error)
        if self._transaction.is_repeated:
            self._finish_replay(error)
            return
        if error is not None and find_running_loop() is self._bridge.owner.loop:
            # The garbage collector can close an abandoned generator on the fence's own loop, which must not block.
            self._transaction.abort(error)
            return
        try:
            call_result, not_undone = self._bridge.run_blocking(partial(self._transaction.end, error), self._label)
        except FenceAwayError as unavailable:
            self._report_unavailable(unavailable, error)
        except BaseException as interruption:
            self._bridge.call_soon(partial(self._transaction.abort, interruption))
            raise
        else:
            self._report_outcome(call_result, not_undone, error)

    def _exit_scope(self, error: BaseException | None) -> None:
        assert self._open_block is not None
        self._open_block.close()
        self._checks.on_exit(self._open_block.extent, self._transaction, error)
        # Break the reference cycle through the task's exception.
        self._transaction.block_future = None
        del self._bridge.unscoped_calls[self]

    def _finish_replay(self, error: BaseException | None) -> None:
        """An earlier run committed this transaction, so its calls returned stored results and nothing is undone."""
        assert self._open_block is not None
        self._open_block.extent.is_committed = True
        if error is not None:
            error.add_note(
                f"An earlier run of {self._label} was committed. Its calls remain in effect, and were not undone."
            )

    def _report_outcome(
        self, call_result: CallResult, not_undone: NotUndone | None, error: BaseException | None
    ) -> None:
        if error is None:
            self._raise_unless_committed(call_result)
            assert self._open_block is not None
            self._open_block.extent.is_committed = True
            return
        error.add_note(_describe_rollback(self._label, self._transaction, call_result, not_undone))
        self._checks.report_outside_calls(error)
        if isinstance(error, AttributeError) and error.obj is self:
            error.add_note(
                "A transaction has only .call_id. It commits when its block ends. To roll back, raise in it."
            )
        elif isinstance(error, NotDone) and getattr(call_result.outcome, "reason", "").startswith("deadline"):
            error.add_note(_TIMEOUT_HINT)

    def _report_unavailable(self, unavailable: FenceAwayError, error: BaseException | None) -> None:
        if error is None:
            raise unavailable
        error.add_note(f"The calls of {self._label} will be undone when the log is available again.")

    def _raise_unless_committed(self, call_result: CallResult) -> None:
        if isinstance(call_result.outcome, Failed):
            raise build_no_effect_error(self._label, call_result.outcome, "it did not begin")
        if not isinstance(call_result.outcome, Committed):
            details = AdviceInputs(can_undo=self._transaction.has_all_undos)
            error = build_aborted_error(self._label, call_result.outcome, details)
            if has_timed_out(error):
                error.add_note(_TIMEOUT_HINT)
            raise error


class _UsageChecks:
    """Detects blocks that undo less than their author expects. It only adds warnings and exception notes."""

    def __init__(self, name: str, covers_reader: bool | None) -> None:
        self._name = name
        self._covers_reader = covers_reader
        self._initial_exception_id = id(sys.exception())
        # While the block is open, `host_warnings` counts the calls that it does not cover:
        self._reader_tracker: UndeclaredScope | None = None  # those of the generator's reader
        self.unscoped_calls: Counter[str] = Counter()  # those of threads that inherit no call site

    def on_enter(self, block: BlockExtent, call_id: str) -> None:
        if block.generator is not None and self._covers_reader is None:
            self._reader_tracker = UndeclaredScope(call_id)

    def on_exit(self, block: BlockExtent, transaction: Transaction, error: BaseException | None) -> None:
        if self._reader_tracker is not None:
            self._reader_tracker.is_open = False
        self._warn_if_context_was_dropped(block, transaction)
        if error is None:
            self._warn_if_error_was_not_raised()

    def _warn_if_context_was_dropped(self, block: BlockExtent, transaction: Transaction) -> None:
        """Detect a block opened in a short-lived setup task, whose context the request handler never saw."""
        if self._covers_reader is False or not block.is_opener_done() or transaction.calls_with_effect:
            return
        log.warning(
            "a transaction has covered no call, and the task that opened it ended first. Other tasks were outside",
            transaction=self._name,
            what_to_do="open the transaction in the task that handles the request",
        )

    def _warn_if_error_was_not_raised(self) -> None:
        """Detect injectors, such as Dishka, that resume a generator normally although the request raised."""
        handled = sys.exception()
        if handled is not None and id(handled) != self._initial_exception_id:
            log.warning(
                "a transaction commits while an exception is being handled, because its block has not raised it",
                transaction=self._name,
                error=type(handled).__name__,
                what_to_do=(
                    "re-raise it inside the block to roll back. In a Dishka provider, write `if error := (yield): "
                    "raise error`"
                ),
            )

    def report_outside_calls(self, error: BaseException) -> None:
        if self._reader_tracker is not None and self._reader_tracker.consumer_calls:
            tools = _format_counts(self._reader_tracker.consumer_calls)
            error.add_note(f"The calls of the generator's reader were not undone ({tools}): {COVERS_READER_HINT}.")
        if self.unscoped_calls:
            tools = _format_counts(self.unscoped_calls)
            error.add_note(
                f"Meanwhile this process made calls outside of any step or transaction, which were not undone: {tools}."
                " If the block starts a thread, wrap its target in epochfence.agents.carry(function)."
            )


def _describe_rollback(
    label: str, transaction: Transaction, call_result: CallResult, not_undone: NotUndone | None
) -> str:
    if isinstance(call_result.outcome, Escalated):
        reason = "" if not_undone is None else not_undone.reason
        return f"An operator must resolve {label}: {reason}"
    if not_undone is not None:
        return f"The calls of {label} have been released. {not_undone}"
    calls = [f"{tool} ({call_id})" for call_id, tool in transaction.calls_with_effect.items()]
    if not calls and isinstance(call_result.outcome, Compensated):
        return f"No call of {label} had an effect to undo."
    verb = "have been" if isinstance(call_result.outcome, Compensated) else "are being"
    if len(calls) > _MAX_LISTED_CALLS:
        calls[_MAX_LISTED_CALLS:] = [f"and {len(calls) - _MAX_LISTED_CALLS} more"]
    call_list = f" They are: {', '.join(calls)}." if calls else ""
    return f"The calls of {label} {verb} undone.{call_list}"


def _format_counts(calls: Counter[str]) -> str:
    return ", ".join(f"{count} of {tool}" for tool, count in calls.items())
