"""Explain to the developer what a `with fence.transaction(…)` block has undone, and which calls it missed.

A failed block undoes the tool calls inside it. Two kinds of call look as if they were inside, but are not:

- calls from a thread that the block started without passing on its context;
- if the block is in a generator, the calls of its consumer (the public option `covers_reader=True` includes them).
"""

import sys
from collections import Counter

from epochfence.agents.scope.block_coverage import BlockExtent
from epochfence.agents.scope.host_warnings import COVERS_READER_HINT, ConsumerCallCounter
from epochfence.calls import NotUndone
from epochfence.calls.request import CallResult
from epochfence.calls.transactions import Transaction
from epochfence.clients.outcomes import Compensated, Escalated
from epochfence.logger import Logger

log = Logger()

_MAX_LISTED_CALLS = 10


class CoverageChecks:
    """Detects blocks that undo less than their author expects. It only adds warnings and exception notes."""

    def __init__(self, name: str, covers_reader: bool | None) -> None:
        self._name = name
        self._covers_reader = covers_reader
        self._initial_exception_id = id(sys.exception())
        # While the block is open, `host_warnings` counts the calls that it does not cover:
        self._consumer_counter: ConsumerCallCounter | None = None  # those of the generator's consumer
        self.unscoped_calls: Counter[str] = Counter()  # those of threads that inherit no context

    def on_enter(self, block: BlockExtent, call_id: str) -> None:
        if block.generator is not None and self._covers_reader is None:
            self._consumer_counter = ConsumerCallCounter(call_id)

    def on_exit(self, block: BlockExtent, transaction: Transaction, error: BaseException | None) -> None:
        if self._consumer_counter is not None:
            self._consumer_counter.is_open = False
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
        if self._consumer_counter is not None and self._consumer_counter.consumer_calls:
            tools = _format_counts(self._consumer_counter.consumer_calls)
            error.add_note(f"The calls of the generator's reader were not undone ({tools}): {COVERS_READER_HINT}.")
        if self.unscoped_calls:
            tools = _format_counts(self.unscoped_calls)
            error.add_note(
                f"Meanwhile this process made calls outside of any step or transaction, which were not undone: {tools}."
                " If the block starts a thread, wrap its target in epochfence.agents.carry(function)."
            )


def describe_rollback(
    label: str, transaction: Transaction, call_result: CallResult, undo_failure: NotUndone | None
) -> str:
    if isinstance(call_result.outcome, Escalated):
        reason = "" if undo_failure is None else undo_failure.reason
        return f"An operator must resolve {label}: {reason}"
    if undo_failure is not None:  # the transaction is closed, although this call could not be undone
        return f"The calls of {label} have been released. {undo_failure}"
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
