"""What error messages say about each key of the proxy's config. A test keeps this in step with the schema."""

from difflib import get_close_matches
from typing import NamedTuple

from epochfence.text.names import split_words


class KeyHelp(NamedTuple):
    expected: str  # completes the sentence "The value must be ..."
    example: str  # a valid value, as TOML


_SECONDS = "a number of seconds without a unit"
_PATTERN = "one regular expression for"
_ARGUMENTS = KeyHelp("a table of that tool's arguments", '{ id = "$.arguments.id" }')
_DOUBTFUL = KeyHelp(f"{_PATTERN} errors that leave the effect in doubt", '"partly saved|aborted"')
_FAILED = KeyHelp(f"{_PATTERN} ordinary answers that report an error, or false", '"^Error"')
_HARMLESS = KeyHelp(f"{_PATTERN} errors that mean the call did nothing", '"invalid|403"')

KEYS_BY_TABLE = {
    "server": {
        "name": KeyHelp('a string of 1 to 64 letters, digits, "_", "." or "-", without spaces', '"my-server"'),
        "command": KeyHelp("a list of the program and its arguments", '["npx", "-y", "some-server"]'),
        "env": KeyHelp("a table of variables for `command`", '{ TOKEN = "${TOKEN}" }'),
        "account": KeyHelp("a list of the variables that identify an account", '["API_TOKEN", "REGION"]'),
        "url": KeyHelp("an http or https URL", '"https://mcp.example.com/mcp"'),
        "headers": KeyHelp("a table of HTTP headers for `url`", '{ Authorization = "Bearer ${TOKEN}" }'),
        "oauth": KeyHelp("a table, which most servers do not need for `epochfence mcp login`", '{ scopes = ["read"] }'),
        "other_tools": KeyHelp('"pass" or "finish". An undo needs a [tools.NAME] table', '"finish"'),
        "reads": KeyHelp("a list of the names of the tools that only read", '["get_issue", "list_issues"]'),
        "failed": _FAILED,
        "harmless": _HARMLESS,
        "doubtful": _DOUBTFUL,
        "linger_s": KeyHelp(_SECONDS, "60"),
        "settle_s": KeyHelp(_SECONDS, "10"),
        "on_attention": KeyHelp("a shell command in one string", '"./notify.sh"'),
        "all_clear": KeyHelp("true or false. With true, `on_attention` also gets the all-clear", "true"),
    },
    "tools.NAME": {
        "in_doubt": KeyHelp('"undo" or "finish". "undo" escalates if the tool has no undo', '"finish"'),
        "timeout_s": KeyHelp(_SECONDS, "30"),
        "max_timeout_s": KeyHelp(_SECONDS, "600"),
        "settle_s": KeyHelp(_SECONDS, "10"),
        "deferred": KeyHelp("true or false. With true, the undo of a result runs again after `settle_s`", "false"),
        "resource": KeyHelp("a path or a name, or a list or table of them", '{ file = "$.arguments.path" }'),
        "undo": KeyHelp("the name of one tool, or be left out. Its arguments go in `undo_arguments`", '"cancel_order"'),
        "undo_arguments": _ARGUMENTS._replace(example='{ id = "$.result.json.id", path = "$.arguments.path" }'),
        "undo_covers": KeyHelp("a list of the names of the arguments that the undo handles", '["path", "content"]'),
        "undo_only_if": KeyHelp("a table of arguments and their values", '{ mode = "create", "force?" = false }'),
        "undo_new": KeyHelp("the name of one tool. Its arguments go in `undo_new_arguments`", '"delete_order"'),
        "undo_new_arguments": _ARGUMENTS,
        "needs_answer": KeyHelp(f'{_PATTERN} a success, or ".*" for any successful answer', '"Created|Added"'),
        "absent": KeyHelp(f"{_PATTERN} errors that mean there is nothing to undo", '"not found|already deleted"'),
        "undo_failed": KeyHelp(f"{_PATTERN} answers that mean the undo has failed", '"denied|locked"'),
        "refused": KeyHelp(f"{_PATTERN} answers that mean the call did nothing", '"already exists|sold out"'),
        "failed": _FAILED,
        "harmless": _HARMLESS,
        "doubtful": _DOUBTFUL,
        "key": KeyHelp('one path, or "$.arguments" for all arguments', '"$.arguments.order"'),
        "allow_resend": KeyHelp("true or false. With true, a key that is in doubt can run again", "false"),
        "before": KeyHelp("the name of one read tool. Its arguments go in `before_arguments`", '"get_order"'),
        "before_arguments": _ARGUMENTS,
        "before_absent": KeyHelp(f"{_PATTERN} what `before` says of a missing object", '".*not found.*"'),
        "recheck": KeyHelp("true or false. With false, a write-back overwrites later edits", "true"),
        "lookup": KeyHelp("the name of one read tool. Its arguments go in `lookup_arguments`", '"find_order"'),
        "lookup_arguments": _ARGUMENTS,
        "lookup_absent": KeyHelp(f"{_PATTERN} what `lookup` says of a missing object", '".*not found.*"'),
        "unlogged": KeyHelp("a list of the names of the arguments to mask", '["password"]'),
    },
    "server.oauth": {
        "account": KeyHelp('a string of up to 64 letters, digits, "_", "." or "-"', '"work"'),
        "scopes": KeyHelp("a list with one string for each scope", '["read", "write"]'),
        "client_id": KeyHelp("the id of a registered client, in quotes", '"my-client"'),
        "client_secret": KeyHelp("the secret of that client, in quotes", '"${CLIENT_SECRET}"'),
        "issuer": KeyHelp("the provider's URL", '"https://login.example.com"'),
        "redirect_uri": KeyHelp("one URL", '"http://127.0.0.1:8766/callback"'),
    },
}


def format_example(table: str, *keys: str) -> str:
    return "Example: " + " or ".join(f"{key} = {KEYS_BY_TABLE[table][key].example}" for key in keys)


def find_similar_keys(table: str, unknown_key: str) -> list[str]:
    """Return the table's key with nearly this spelling, or else the keys that share the most words with it."""
    if misspelled := get_close_matches(unknown_key.lower(), KEYS_BY_TABLE[table], n=1, cutoff=0.75):
        return misspelled
    words = set(split_words(unknown_key))
    scores = {}
    for key in KEYS_BY_TABLE[table]:
        key_words = set(key.split("_")) - {"s", "in", "on", "max", "only", "all"}  # these say nothing about the topic
        if shared := words & key_words:
            scores[key] = (len(shared), -len(set(key.split("_")) - words))
    return [key for key, score in scores.items() if score == max(scores.values())]
