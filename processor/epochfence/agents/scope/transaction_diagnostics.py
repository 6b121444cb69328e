"""Explain to the developer what a `with fence.transaction(…)` block has undone, and which calls it missed.

A failed block undoes the tool calls inside it. Two kinds of call look as if they were inside, but are not:

- calls from a thread that the block started without passing on its context;
- if the block is in a generator, the calls of the code that reads from it, unless `covers_reader=True`.
"""

import sys
from collections import Counter

from epochfence.agents.fence_hints import has_timed_out
from epochfence.agents.history.model_messages import NotDone, build_aborted_error, build_no_effect_error
from epochfence.agents.scope.block_coverage import WithStatement
from epochfence.agents.scope.host_warnings import COVERS_READER_HINT, ReaderCallCounter
from epochfence.calls import NotUndone, OuterCallEndedError
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.request import CallResult
from epochfence.calls.transactions import Transaction
from epochfence.clients.outcomes import Committed, Compensated, Escalated, Failed
from epochfence.logger import Logger

log = Logger()

_MAX_LISTED_CALLS = 10
_TIMEOUT_HINT = "The transaction timed out. If its block needs longer, write fence.transaction(NAME, timeout=SECONDS)."


class OutsideCallChecks:
    """Detects blocks that undo less than their author expects. It only adds warnings and exception notes.

    The block calls `on_enter`, `on_exit` and, if it raised, `report_outside_calls`. `covers_reader=False` leaves the
    reader's calls out on purpose. None, the default, leaves them out too, but reports them.
    """

    def __init__(self, name: str, covers_reader: bool | None) -> None:
        self._name = name
        self._covers_reader = covers_reader
        self._initial_exception_id = id(sys.exception())
        # Both counters are registered while the block is open, and calls that it misses increment them:
        self._reader_counter: ReaderCallCounter | None = None  # those of the generator's reader
        self.outside_call_counts: Counter[str] = Counter()  # those of threads that inherit no context

    def on_enter(self, block: WithStatement, call_id: str) -> None:
        if block.generator is not None and self._covers_reader is None:
            self._reader_counter = ReaderCallCounter(call_id)

    def on_exit(self, block: WithStatement, transaction: Transaction, error: BaseException | None) -> None:
        if self._reader_counter is not None:
            self._reader_counter.is_open = False
        self._warn_if_context_was_dropped(block, transaction)
        if error is None:
            self._warn_if_error_was_not_raised()

    def _warn_if_context_was_dropped(self, block: WithStatement, transaction: Transaction) -> None:
        """Detect a block opened in a short-lived setup task, whose context the request handler never saw."""
        if self._covers_reader is False or not block.has_opening_task_ended() or transaction.calls_with_effect:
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
        if self._reader_counter is not None and self._reader_counter.count_by_tool:
            tools = _format_counts(self._reader_counter.count_by_tool)
            error.add_note(f"The calls of the generator's reader were not undone ({tools}): {COVERS_READER_HINT}.")
        if self.outside_call_counts:
            tools = _format_counts(self.outside_call_counts)
            error.add_note(
                f"Meanwhile this process made calls outside of any step or transaction, which were not undone: {tools}."
                " If the block starts a thread, wrap its target in epochfence.agents.carry(function)."
            )


def raise_unless_committed(
    display_name: str, transaction: Transaction, call_result: CallResult, undo_failure: NotUndone | None = None
) -> None:
    if isinstance(call_result.outcome, Failed):
        raise build_no_effect_error(display_name, call_result.outcome, "it did not begin")
    if not isinstance(call_result.outcome, Committed):
        inputs = AdviceInputs(
            can_undo=transaction.has_all_undos,
            has_settling_call=bool(transaction.tools_that_settle),
            has_remaining_call=undo_failure is not None,
        )
        error = build_aborted_error(display_name, call_result.outcome, inputs)
        if undo_failure is not None:
            error.add_note(describe_rollback(display_name, transaction, call_result, undo_failure))
        if has_timed_out(error):
            error.add_note(_TIMEOUT_HINT)
        add_settling_note(error, transaction, call_result)
        raise error


def add_timeout_note(error: BaseException, call_result: CallResult) -> None:
    if isinstance(error, NotDone) and getattr(call_result.outcome, "reason", "").startswith("deadline"):
        error.add_note(_TIMEOUT_HINT)


def add_settling_note(error: BaseException, transaction: Transaction, call_result: CallResult) -> None:
    if isinstance(call_result.outcome, Compensated) and (tools := transaction.tools_that_settle):
        names = " or ".join(tools)
        error.add_note(f"If the `settle` of {names} is not over, its effect may still land, and a last undo follows.")


def add_already_committed_note(error: BaseException, display_name: str) -> None:
    error.add_note(f"An earlier run of {display_name} was committed. Its calls remain in effect, and were not undone.")
    if isinstance(error.__cause__, OuterCallEndedError):  # the block made a call that the earlier run did not
        error.add_note('Give each unit of work its own name, as in fence.transaction(f"order {order_id}").')


def describe_rollback(
    display_name: str, transaction: Transaction, call_result: CallResult, undo_failure: NotUndone | None
) -> str:
    if isinstance(call_result.outcome, Escalated):
        reason = "" if undo_failure is None else undo_failure.reason
        return f"An operator must resolve {display_name}: {reason}"
    if undo_failure is not None:  # the transaction is closed, although this call could not be undone
        return f"The calls of {display_name} have been released. {undo_failure}"
    calls = [f"{tool} ({call_id})" for call_id, tool in transaction.calls_with_effect.items()]
    if not calls and isinstance(call_result.outcome, Compensated):
        return f"No call of {display_name} had an effect to undo."
    verb = "have been" if isinstance(call_result.outcome, Compensated) else "are being"
    if len(calls) > _MAX_LISTED_CALLS:
        calls[_MAX_LISTED_CALLS:] = [f"and {len(calls) - _MAX_LISTED_CALLS} more"]
    call_list = f" They are: {', '.join(calls)}." if calls else ""
    return f"The calls of {display_name} {verb} undone.{call_list}"


def _format_counts(calls: Counter[str]) -> str:
    return ", ".join(f"{count} of {tool}" for tool, count in calls.items())
