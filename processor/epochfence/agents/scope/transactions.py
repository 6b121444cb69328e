"""The context manager behind `fence.transaction`: a `with` block whose calls are undone together if it fails.

If the block books a flight and then raises, the flight is cancelled. `Transaction` does that work on the fence's event
loop. This module drives it from the user's thread or task, through a `RuntimeBridge`:

1. `_begin` logs the transaction as a call of its own, which becomes the parent of the block's calls.
2. `_enter_scope` publishes it as the current `CallSite`, the context variable in which those calls find their parent.
3. On exit, `_exit_scope` resets that variable, and `Transaction.end` commits or rolls back.
4. `_report_outcome` raises `NotDone` (the error for a call without a result) if the commit failed. If the block itself
   raised, it adds notes to that exception that say what was undone.
"""

import sys
from functools import partial
from types import FrameType, TracebackType

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.fence_hints import has_timed_out
from epochfence.agents.history.model_messages import FenceAwayError, NotDone, build_aborted_error, build_no_effect_error
from epochfence.agents.scope.awaiters import get_running_future
from epochfence.agents.scope.block_coverage import BlockExtent, find_block_frame
from epochfence.agents.scope.call_sites import CallSite, OpenBlock, create_transaction_site, get_parent_site
from epochfence.agents.scope.transaction_diagnostics import CoverageChecks, describe_rollback
from epochfence.agents.tool_options import FenceInterface
from epochfence.calls import BusyError, NotUndone, OuterCallEndedError
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.request import CallResult
from epochfence.clients.outcomes import Committed, Failed
from epochfence.errors import UsageError
from epochfence.system.event_loops import find_running_loop

_TIMEOUT_HINT = "The transaction timed out. If its block needs longer, write fence.transaction(NAME, timeout=SECONDS)."


class TransactionBlock:
    """A single-use context manager, sync or async. It may exit in a different thread or task than it entered.

    `call_id` is set on entry. If a generator yields inside the block, `covers_reader` says whether the calls of the
    generator's consumer belong to the transaction. None excludes them, but warns.
    """

    def __init__(
        self, fence: FenceInterface, core: RuntimeBridge, name: str, timeout_ms: int, covers_reader: bool | None = None
    ) -> None:
        self._fence = fence
        self._bridge = core
        self._name = name
        self._label = f"the transaction {name}"
        self._transaction = self._bridge.runtime.transaction(name, timeout_ms)
        self._scope: OpenBlock | None = None
        self._covers_reader = covers_reader
        self._is_used = False
        self._checks = CoverageChecks(name, covers_reader)
        self.call_id = ""

    async def __aenter__(self) -> "TransactionBlock":
        frame = self._claim_frame(sys._getframe(1))
        parent_site = get_parent_site()
        await self._bridge.run(partial(self._begin, parent_site), self._label)
        return self._enter_scope(parent_site, frame)

    def __enter__(self) -> "TransactionBlock":
        frame = self._claim_frame(sys._getframe(1))
        parent_site = get_parent_site()
        self._bridge.run_blocking(partial(self._begin, parent_site), "fence.transaction")
        return self._enter_scope(parent_site, frame)

    def _claim_frame(self, caller: FrameType) -> FrameType:
        """Return the frame of the user's `with` statement, which shows whether the block is in a generator."""
        if self._is_used:
            raise UsageError("a transaction can only be used once: call fence.transaction again")
        self._is_used = True
        return find_block_frame(caller, self._label, covers_reader=self._covers_reader)

    async def _begin(self, parent_site: CallSite | None) -> None:
        try:
            if parent_site is None:
                failed_start = await self._transaction.begin(None, None)  # no conversation and no parent call
            else:
                parent_execution = None
                if parent_site.parent_fence is self._fence:  # nested in a tool or transaction of the same fence
                    parent_execution = parent_site.parent_execution
                    self._transaction.enclosing = parent_site.transaction
                # Its position in the enclosing code gives the transaction the same call_id on a retry.
                scope_id, occurrence = parent_site.numbering.next_transaction_position(self._fence, self._name)
                failed_start = await self._transaction.begin(
                    parent_site.conversation(), parent_execution, scope_id, occurrence
                )
        except (BusyError, OuterCallEndedError) as error:
            raise build_no_effect_error(self._label, outcome=None, message=str(error)) from None
        if failed_start is not None:
            self._raise_unless_committed(failed_start)

    def _enter_scope(self, parent_site: CallSite | None, frame: FrameType) -> "TransactionBlock":
        own_call = self._transaction.outer
        assert own_call is not None
        self.call_id = own_call.call_id
        self._transaction.future_of_block = get_running_future()  # the task or thread that executes the block
        site = create_transaction_site(self._fence, self._transaction, parent_site)
        # The extent decides which code is inside the `with` statement, which is not obvious in a generator.
        covers_consumer = self._covers_reader is True
        extent = BlockExtent(frame, covers_consumer=covers_consumer, is_opt_in=covers_consumer)
        self._scope = OpenBlock(site, parent_site, extent)  # sets the context variable
        self._checks.on_enter(extent, self.call_id)
        self._bridge.unscoped_calls[self] = self._checks.unscoped_calls  # counts the calls that escape the block
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        self._exit_scope(error)
        if self._transaction.is_repeated:
            self._exit_replay(error)
            return
        try:
            call_result, undo_failure = await self._bridge.run(partial(self._transaction.end, error), self._label)
        except FenceAwayError as unavailable:
            self._report_unavailable(unavailable, error)
        except BaseException as interruption:
            self._bridge.call_soon(partial(self._transaction.abort, interruption))
            raise
        else:
            self._report_outcome(call_result, undo_failure, error)

    def __exit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        self._exit_scope(error)
        if self._transaction.is_repeated:
            self._exit_replay(error)
            return
        if error is not None and find_running_loop() is self._bridge.owner.loop:
            # The garbage collector can close an abandoned generator on the fence's own loop, which must not block.
            self._transaction.abort(error)
            return
        try:
            call_result, undo_failure = self._bridge.run_blocking(partial(self._transaction.end, error), self._label)
        except FenceAwayError as unavailable:
            self._report_unavailable(unavailable, error)
        except BaseException as interruption:
            self._bridge.call_soon(partial(self._transaction.abort, interruption))
            raise
        else:
            self._report_outcome(call_result, undo_failure, error)

    def _exit_scope(self, error: BaseException | None) -> None:
        assert self._scope is not None
        self._scope.close()
        self._checks.on_exit(self._scope.extent, self._transaction, error)
        # Break the reference cycle through the task's exception.
        self._transaction.future_of_block = None
        del self._bridge.unscoped_calls[self]

    def _exit_replay(self, error: BaseException | None) -> None:
        """An earlier attempt committed this transaction, so its calls returned stored results and nothing is undone."""
        assert self._scope is not None
        self._scope.extent.is_committed = True
        if error is not None:
            error.add_note(
                f"An earlier run of {self._label} was committed. Its calls remain in effect, and were not undone."
            )
            if isinstance(error.__cause__, OuterCallEndedError):
                error.add_note('Give each unit of work its own name, as in fence.transaction(f"order {order_id}").')

    def _report_outcome(
        self, call_result: CallResult, undo_failure: NotUndone | None, error: BaseException | None
    ) -> None:
        if error is None:
            self._raise_unless_committed(call_result)
            assert self._scope is not None
            self._scope.extent.is_committed = True
            return
        error.add_note(describe_rollback(self._label, self._transaction, call_result, undo_failure))
        self._checks.report_outside_calls(error)
        if isinstance(error, AttributeError) and error.obj is self:
            # Python quotes the class name, in which `explain_context` has put advice for another mistake.
            error.args = (f"a transaction has no attribute {error.name!r}",)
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
