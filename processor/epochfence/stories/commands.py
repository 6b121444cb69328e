"""Builds the CLI commands that alerts and reports suggest for an escalated call.

Call ids and tool names are untrusted, so they are quoted to make each command safe to paste into a shell.
"""

from typing import NamedTuple

from epochfence.conventions.endings import UndoFailure
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State
from epochfence.text.formatting import shell_quote


class SuggestedCommand(NamedTuple):
    when: str
    command: str


def suggest_commands(view: CallView) -> list[SuggestedCommand]:
    """Return the operator's options, or an empty list unless the call is escalated."""
    if view.state is not State.NEEDS_A_PERSON:
        return []
    call_id = view.undo_call_id or view.call_id  # a success is rolled back by a separate call

    def suggest(when: str, subcommand: str, *options: str) -> SuggestedCommand:
        return SuggestedCommand(when, format_command(subcommand, call_id, *options, view.log_options))

    if view.is_only_flagged:  # a late effect for which the log cannot dispatch an undo
        return [suggest("Undo it by hand; its key is in the timeline", "audit timeline")]
    retry = suggest("When the undo can work again", "resolve")
    mark_undone = suggest("If there is no effect, or you have undone it", "resolve", "--no-effect")
    keep = suggest("If the effect stays", "resolve", "--keep --note 'WHY'")
    if view.is_outcome_lost and view.can_be_undone:  # its caller may rely on the effect, so no undo comes first
        return [keep, mark_undone, suggest("To run its undo", "resolve")]
    if view.undo_failure is UndoFailure.STATE_CHANGED:
        return [
            suggest("To leave the resource as it is now", "resolve", "--keep --note 'WHY'"),
            suggest("To restore the old state, and overwrite any later edit", "resolve", "--force"),
            suggest("If you have taken the call's change out by hand", "resolve", "--no-effect"),
        ]
    return [retry, mark_undone, keep] if view.can_be_undone else [mark_undone, keep]


def first_command(view: CallView) -> str | None:
    return next((suggestion.command for suggestion in suggest_commands(view)), None)


def format_resolve_by_cause(tool: str, cause_key: str, log_options: str, tenant: str | None = None) -> str:
    """Return a dry-run `resolve` command for the escalated calls with this tool and cause."""
    options = format_tool_option(tool), f"--cause {shell_quote(cause_key)}", format_tenant_option(tenant), log_options
    return " ".join(filter(None, ("epochfence resolve", *options)))


def format_command(subcommand: str, argument: str, *options: str) -> str:
    """Build a command line. `argument` is quoted, and follows `--` if it looks like an option."""
    args = [*options, "--", shell_quote(argument)] if argument.startswith("-") else [shell_quote(argument), *options]
    return " ".join(filter(None, ("epochfence", subcommand, *args)))


def format_tenant_option(tenant: str | None) -> str:
    return "" if tenant is None else shell_quote(f"--tenant={tenant}")


def format_tool_option(tool: str) -> str:
    return shell_quote(f"--tool={tool}") if tool.startswith("-") else f"--tool {shell_quote(tool)}"


def suggest_search(argument: str, log_options: str) -> str:
    """Advice for an argument that matches no call id. Users often pass a conversation or a call's UUID instead."""
    return f"Search for the call with `{format_command('audit find', argument, log_options)}`"
