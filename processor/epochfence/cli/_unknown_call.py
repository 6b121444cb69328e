"""Advice for an argument that matches no call id. Users often pass a conversation or a `this_call().uuid` instead."""

import re

from epochfence.audit.search import parse_call_uuid
from epochfence.cli._file_arguments import explain_file
from epochfence.stories.commands import format_command


def explain_partial_uuid(text: str) -> str:
    """Return a sentence to append if the text looks like a shortened UUID, which no search can find."""
    is_partial = re.fullmatch(r"(?=.*[a-f])[0-9a-f]{7,8}[0-9a-f-]{0,23}", text.lower())
    return ". If this is the start of a call's UUID, give `audit find` the whole UUID" if is_partial else ""


def suggest_search(argument: str, log_options: str) -> str:
    if not argument.strip():
        return "The call id is empty: `epochfence table` lists the ids"
    if usage := explain_file(argument):
        return usage
    if (trimmed := argument.strip(" \t\r\n,.;:'\"`")) and trimmed != argument:
        command = format_command("audit find", trimmed, log_options)
        return f"The id starts or ends with punctuation or a space. Remove that, or search with `{command}`"
    command = format_command("audit find", argument, log_options)
    if parse_call_uuid(argument):
        return f"This looks like a call's UUID. Look up its call id with `{command}`"
    return f"Search for the call with `{command}`{explain_partial_uuid(argument)}"
