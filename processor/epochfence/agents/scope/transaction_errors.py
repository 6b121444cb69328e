"""Build the errors and notes that tell the developer what a `with fence.transaction(…)` block has undone."""

from epochfence.agents.fence_hints import has_timed_out
from epochfence.agents.history.model_messages import NotDone, build_aborted_error, build_no_effect_error
from epochfence.calls import NotUndone, OuterCallEndedError
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.request import CallResult
from epochfence.calls.transactions.transaction import Transaction
from epochfence.clients.outcomes import Committed, Compensated, Escalated, Failed
from epochfence.errors import UsageError

_MAX_LISTED_CALLS = 10
_TIMEOUT_HINT = "The transaction timed out. If its block needs longer, write fence.transaction(NAME, timeout=SECONDS)."


def build_unraised_error(display_name: str, handled: BaseException) -> UsageError:
    """For a generator that was resumed normally although its reader has raised, as Dishka does with a provider."""
    error = UsageError(
        f"{display_name} must not commit: its reader has raised {type(handled).__name__}, and its generator has not. "
        "If the injector sends the exception, write `if error := (yield): raise error`"
    )
    error.__cause__ = handled
    return error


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
