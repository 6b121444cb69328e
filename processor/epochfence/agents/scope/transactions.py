"""The context manager behind `fence.transaction`: a `with` block whose calls are undone together if it fails.

If the block books a flight and then raises, the flight is cancelled. `Transaction` does that work on the fence's event
loop. This module drives it from the user's thread or task, through a `RuntimeBridge`.

The transaction is logged as an outer call. The block's calls find it through the current `CallScope`, and nest in it.

A committed transaction may be repeated, say after a crash. Its calls then return their stored results, and there is
nothing to commit or roll back.
"""

import sys
from functools import partial
from types import FrameType, TracebackType

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.history.model_messages import FenceAwayError, build_no_effect_error
from epochfence.agents.scope.awaiters import get_running_future
from epochfence.agents.scope.block_coverage import WithStatement, find_block_frame
from epochfence.agents.scope.call_sites import CallScope, OpenBlock, create_transaction_scope, get_parent_scope
from epochfence.agents.scope.transaction_diagnostics import (
    OutsideCallChecks,
    add_already_committed_note,
    add_settling_note,
    add_timeout_note,
    describe_rollback,
    raise_unless_committed,
)
from epochfence.agents.tool_options import FenceInterface
from epochfence.calls import BusyError, NotUndone, OuterCallEndedError
from epochfence.calls.request import CallResult
from epochfence.errors import UsageError
from epochfence.system.event_loops import find_running_loop


class TransactionBlock:
    """A single-use context manager, sync or async. It may exit in a different thread or task than it entered.

    `call_id` is set on entry. If a generator yields inside the block, `covers_reader` says whether the transaction also
    covers the calls of the code that reads from the generator. None leaves them out, but warns.
    """

    def __init__(
        self, fence: FenceInterface, core: RuntimeBridge, name: str, timeout_ms: int, covers_reader: bool | None = None
    ) -> None:
        self._fence = fence
        self._bridge = core
        self._name = name
        self._label = f"the transaction {name}"
        self._transaction = self._bridge.runtime.transaction(name, timeout_ms)
        self._block: OpenBlock | None = None
        self._covers_reader = covers_reader
        self._is_used = False
        self._outside_calls = OutsideCallChecks(name, covers_reader)
        self.call_id = ""

    async def __aenter__(self) -> "TransactionBlock":
        frame = self._claim_frame(sys._getframe(1))
        parent_scope = get_parent_scope()
        await self._bridge.run(partial(self._begin, parent_scope), self._label)
        return self._open_block(parent_scope, frame)

    def __enter__(self) -> "TransactionBlock":
        frame = self._claim_frame(sys._getframe(1))
        parent_scope = get_parent_scope()
        self._bridge.run_blocking(partial(self._begin, parent_scope), "fence.transaction")
        return self._open_block(parent_scope, frame)

    def _claim_frame(self, caller: FrameType) -> FrameType:
        """Return the frame of the user's `with` statement, which shows whether the block is in a generator."""
        if self._is_used:
            raise UsageError("a transaction can only be used once: call fence.transaction again")
        self._is_used = True
        return find_block_frame(caller, self._label, covers_reader=self._covers_reader)

    async def _begin(self, parent_scope: CallScope | None) -> None:
        try:
            if parent_scope is None:
                failed_start = await self._transaction.begin(conversation=None, outer=None)
            else:
                parent_execution = None
                if parent_scope.parent_fence is self._fence:  # nested in a tool or transaction of the same fence
                    parent_execution = parent_scope.parent_execution
                    self._transaction.enclosing = parent_scope.transaction
                # Its position in the enclosing code gives the transaction the same call_id on a retry.
                scope_id, occurrence = parent_scope.numbering.next_transaction_position(self._fence, self._name)
                failed_start = await self._transaction.begin(
                    parent_scope.conversation(), parent_execution, scope_id, occurrence
                )
        except (BusyError, OuterCallEndedError) as error:
            raise build_no_effect_error(self._label, outcome=None, message=str(error)) from None
        if failed_start is not None:
            raise_unless_committed(self._label, self._transaction, failed_start)  # always raises

    def _open_block(self, parent_scope: CallScope | None, frame: FrameType) -> "TransactionBlock":
        assert self._transaction.outer is not None
        self.call_id = self._transaction.outer.call_id
        self._transaction.future_of_block = get_running_future()  # the task or thread that executes the block
        scope = create_transaction_scope(self._fence, self._transaction, parent_scope)
        statement = WithStatement(frame, covers_reader=self._covers_reader is True)
        self._block = OpenBlock(scope, parent_scope, statement)
        self._outside_calls.on_enter(statement, self.call_id)
        self._bridge.outside_call_counts_by_transaction[self] = self._outside_calls.outside_call_counts
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        self._close_block(error)
        if self._transaction.is_repeated:
            self._exit_repeated(error)
            return
        try:
            call_result, undo_failure = await self._bridge.run(partial(self._transaction.end, error), self._label)
        except FenceAwayError as outage:
            self._report_log_outage(outage, error)
        except BaseException as interruption:
            self._bridge.call_soon(partial(self._transaction.abort, interruption))
            raise
        else:
            self._report_outcome(call_result, undo_failure, error)

    def __exit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        self._close_block(error)
        if self._transaction.is_repeated:
            self._exit_repeated(error)
            return
        if error is not None and find_running_loop() is self._bridge.owner.loop:
            # The garbage collector can close an abandoned generator on the fence's own loop, which must not block.
            self._transaction.abort(error)
            return
        try:
            call_result, undo_failure = self._bridge.run_blocking(partial(self._transaction.end, error), self._label)
        except FenceAwayError as outage:
            self._report_log_outage(outage, error)
        except BaseException as interruption:
            self._bridge.call_soon(partial(self._transaction.abort, interruption))
            raise
        else:
            self._report_outcome(call_result, undo_failure, error)

    def _close_block(self, error: BaseException | None) -> None:
        assert self._block is not None
        self._block.close()
        self._outside_calls.on_exit(self._block.statement, self._transaction, error)
        self._transaction.future_of_block = None  # breaks the reference cycle through the task's exception
        del self._bridge.outside_call_counts_by_transaction[self]

    def _exit_repeated(self, error: BaseException | None) -> None:
        assert self._block is not None
        self._block.is_committed = True
        if error is not None:
            add_already_committed_note(error, self._label)

    def _report_outcome(
        self, call_result: CallResult, undo_failure: NotUndone | None, error: BaseException | None
    ) -> None:
        if error is None:
            raise_unless_committed(self._label, self._transaction, call_result, undo_failure)
            assert self._block is not None
            self._block.is_committed = True  # a task that outlives the block must not nest new blocks in it
            return
        error.add_note(describe_rollback(self._label, self._transaction, call_result, undo_failure))
        self._outside_calls.report_outside_calls(error)
        add_timeout_note(error, call_result)
        add_settling_note(error, self._transaction, call_result)

    def _report_log_outage(self, outage: FenceAwayError, error: BaseException | None) -> None:
        if error is None:
            raise outage
        error.add_note(f"The calls of {self._label} will be undone when the log is available again.")
