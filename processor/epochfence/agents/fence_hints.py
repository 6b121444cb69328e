"""Explain mistakes in the use of a `Fence`. Hints go to the program's log or to exception notes, never to a model."""

import re
from contextlib import suppress

from epochfence.agents.adapter_hints import suggest_adapter
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.option_hints import OPTION_EXAMPLES
from epochfence.calls.rollback.reports import NotUndoneReason, RollbackReport
from epochfence.clients.misuse import accepts_arguments, warn_of_argument
from epochfence.errors import UsageError
from epochfence.system.annotations import get_signature

_CALL_ID_HINT = "Pass the .call_id of an item of fence.calls_of(conversation), or this_call().call_id from the tool"
_BOOKMARK_HINT = "Pass the .bookmark of a result of fence.missed. To roll back to a call, use after=call_id"
_BOOKMARK_PATTERN = "[0-9a-f]{8}-[^/]+/[0-9]+(/p?[0-9]+)*"  # the same in every release

CONNECTION_HINT = 'connection= chooses the log of calls: write connection="file:PATH", or "HOST:PORT" for Kafka.'
MODEL_CALL_HINT = (
    "The first argument must be a ModelCall from epochfence.agents.adapter, as in "
    "ModelCall(lambda: CallIdentity(conversation, step, tool_call_id), name, tool_call_id, arguments)."
)
ARGUMENT_EXAMPLES = {
    "after": "call.call_id",
    "bookmark": "missed.bookmark",
    "is_known": "lambda tool_call_id, name: tool_call_id in answered_ids",
}


def describe_usage() -> str:
    return (
        "Call the tools themselves within `with fence.step(…):`, or in a fence.transaction(NAME), which commits when "
        "its block ends. List calls with fence.calls_of, and undo them with fence.undo or fence.rollback; each has a "
        "_blocking version. Tools cannot be added to an open fence: list them all when you open it. "
        "To inject faults in a test, as with delay_next, use MemoryFence from epochfence.testing. "
        f"An agent takes an adapter: {suggest_adapter()}."
    )


def redirect_open_keyword(keyword: str) -> str | None:
    from epochfence.settings import Settings  # slow to import

    if keyword in OPTION_EXAMPLES:
        return f"It is an option of each tool, and belongs in @fenced({keyword}=…)"
    if keyword in ("log", "bootstrap_servers"):
        return CONNECTION_HINT
    setting = "topic_prefix" if keyword == "prefix" else keyword
    if setting in Settings.model_fields:
        return f"Import load_settings from epochfence.settings, and pass connection=load_settings({setting}=…)"
    return None


def redirect_step_keyword(keyword: str) -> str | None:
    if keyword.removesuffix("_id") in ("conversation", "session", "thread", "chat"):
        return 'The conversation is the first argument: write fence.step("CONVERSATION", step=1, tool_call_id="ID")'
    return None


def describe_call_in_undo(tool_name: str) -> str:
    return (
        f"{tool_name} is fenced, and an undo must not call it, because each run of an undo must reach the "
        "backend. Move its work into a function without @fenced, and call that from both"
    )


def explain_if_not_handler(handler: object, error: Exception) -> None:
    if not callable(handler):
        error.add_note("handler must be a function, not its result: pass lambda: tool(**arguments).")


def require_call_id(call_id: object) -> None:
    if not isinstance(call_id, str):
        raise UsageError(f"call_id is {call_id!r:.60}: it must be a str. {_CALL_ID_HINT}")


def warn_if_not_call_id(call_id: str, report: RollbackReport) -> None:
    """Tell a wrong kind of id from an expired one: the ids that a fence derives contain a slash."""
    if "/" not in call_id and any(call.reason == NotUndoneReason.EXPIRED.value for call in report.not_undone):
        warn_of_argument(
            f"fence.undo takes a call_id, not a tool_call_id, uuid, key or name. {_CALL_ID_HINT}. To undo a whole "
            "conversation, use fence.rollback"
        )


def _is_invalid_bookmark(bookmark: object) -> bool:
    return bool(bookmark) and not re.fullmatch(_BOOKMARK_PATTERN, str(bookmark))


def reject_invalid_bookmark(bookmark: object) -> None:
    if _is_invalid_bookmark(bookmark):
        raise UsageError(f"bookmark= is not a bookmark, so nothing was undone. {_BOOKMARK_HINT}")


def warn_if_not_bookmark(bookmark: object) -> None:
    if _is_invalid_bookmark(bookmark):
        warn_of_argument(f"bookmark= is not a bookmark, so it selects the whole conversation. {_BOOKMARK_HINT}")


def warn_if_wrong_on_attention(function: object) -> None:
    if callable(function):
        with suppress(TypeError):
            with suppress(ValueError):  # some functions in C have no signature
                get_signature(function).bind(None)
            return
    warn_of_argument("on_attention must be a function of one argument, as in on_attention=lambda story: print(story)")


def warn_if_wrong_is_known(function: object) -> None:
    if not accepts_arguments(function, 2):
        warn_of_argument(f"is_known must take two arguments. Write is_known={ARGUMENT_EXAMPLES['is_known']}")


def warn_if_journal_is_url(journal: object) -> None:
    if isinstance(journal, str) and (journal.startswith("file:") or "://" in journal):
        warn_of_argument(
            'journal= is read as a path, not a URL. Write journal="agent.sqlite", or journal=SqlJournal(engine) for '
            "a database. To choose the log, use connection="
        )


def warn_if_not_flag(option: str, value: object) -> None:
    if value and str(value).lower() not in ("true", "yes", "on", "1"):  # as read from the environment
        warn_of_argument(f"{option}= is not a bool, and counts as True. Write {option}=True or {option}=False")


def has_timed_out(error: NotDone) -> bool:
    return error.__cause__ is None and getattr(error.outcome, "reason", "").startswith("deadline")
