"""Reports the argument parser's errors as one plain line with a hint, instead of Typer's box."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Any

import typer

from epochfence.cli import _command_tree
from epochfence.cli._file_arguments import explain_non_log
from epochfence.cli._option_forms import describe_form
from epochfence.cli._shared_options import SHARED_OPTIONS
from epochfence.cli._streams import notify
from epochfence.cli._typed_words import end_sentence, read_options

_ClickUsageError: Any = typer.BadParameter.__base__
"""Typer does not export this class, and its newer releases vendor their own copy of Click."""

_EQUIVALENTS = {
    "--bootstrap-servers": ("--broker-list", "--brokers", "--broker", "--zookeeper", "-b"),
    "--prefix": ("--topic", "--topic-prefix", "-t"),
    "--replication": ("--replication-factor", "--replicas"),
    "--json": ("--format", "--formatter", "--output", "-o", "-J", "-j"),
    "--apply": ("--execute", "--yes", "-y", "--force", "--confirm"),
    "--since": ("--last", "--after", "--start", "--from"),
    "--last": ("--since",),
    "--until": ("--before", "--end", "--to"),
    "--outcome": ("--status", "--state"),
    "--conversation": ("--thread", "--thread-id", "--session"),
    "--note": ("--message", "--comment", "--reason", "-m"),
    "--follow": ("-f",),
    "--limit": ("--max-messages", "--num", "-n"),
    "--version": ("-v", "-V"),
    "apply": ("create", "alter", "--create", "--alter"),
    "check": ("list", "describe", "--list", "--describe"),
    "undo": ("rollback", "revert"),
    "resolve": ("retry",),
    "console": ("ui", "dashboard", "web"),
    "find": ("search", "grep"),
    "send": ("produce",),
    "decisions": ("consume", "log", "logs", "tail"),
    "run": ("start", "serve", "up"),
    "table": ("list", "ls", "ps", "show", "status"),
    "doctor": ("check", "health", "validate"),
}
"""Our option or subcommand -> its names in Kafka's scripts, kcat, rpk and Docker."""
_ADVICE_BY_PATTERN = {
    r" (init|setup|config|configure|settings)": (
        'Write settings in epochfence.toml, such as log = "file:agent.epochfence", and check them with '
        "`epochfence doctor`. Kafka also needs `epochfence topics apply`."
    ),
    r" (clean|clear|delete|prune|purge|reset|rm)": (
        "To move old calls out, use `epochfence archive`. To start afresh, use another --log or --prefix."
    ),
    r"broker restart": "Run `epochfence broker stop`, then `epochfence broker start`.",
    r"(run|console|watch|publish) (-d|--detach|--daemon|--background)": (
        "It runs in the foreground: use a second terminal, `&` or a service manager."
    ),
    r"resolve --all": "Select the escalated calls with --tool or a time, such as --since 30d.",
    r"resolve --(conversation|thread|session)(-id)?": (
        "List its calls with `epochfence audit conversation ID`, then pass one CALL_ID, or several with --ids FILE."
    ),
    r"(audit|conversation|decisions|find|rejected|report|table|timeline) --(conversation|thread|session)(-id)?": (
        "To list the calls of a conversation, use `epochfence audit conversation ID`."
    ),
    r"undo --(step|turn)": (
        "Pass one CALL_ID, or use --conversation ID --after CALL_ID for all later calls. "
        "`epochfence audit conversation ID` lists the ids."
    ),
    r"what-if --timeout(-m?s)?": "Timeouts are events: leave one out with --without timeouts:PARTITION:OFFSET.",
    r"watch --(interval|poll-interval|every)": "Without --once, it follows the log and needs no interval.",
    r"\S* --(env-file|dotenv)": "No .env file is read: export its variables, or write settings in epochfence.toml.",
    r"(mcp|serve) (--env|-e)": 'Export the variable, or write env = { NAME = "value" } under [server] in the config.',
    r"(mcp|serve) (--headers?|-H)": 'Write headers = { NAME = "value" } under [server] in the config.',
    r"(mcp|serve) --(token|bearer-token|api-key)": (
        'To send a token, write headers = { Authorization = "Bearer ${TOKEN}" } under [server] in the config. '
        "To require one from the clients of --listen, set EPOCHFENCE_MCP_TOKEN."
    ),
    r"(mcp|serve) --(transport|stdio|http|sse)": (
        "Leave it out. Clients use stdio, or streamable HTTP with --listen HOST:PORT. "
        "Give the server as a URL for HTTP, or as a command after `--` for stdio."
    ),
}
"""Pattern of "SUBCOMMAND UNKNOWN_WORD" -> what to do. A leading space means that there is no subcommand yet."""
_VARIABLE_BY_OPTION = {
    "--log": "EPOCHFENCE_LOG",
    "--bootstrap-servers": "EPOCHFENCE_BOOTSTRAP_SERVERS",
    "--prefix": "EPOCHFENCE_TOPIC_PREFIX",
}
_LISTEN_ADVICE = "Use --listen HOST:PORT, such as --listen 127.0.0.1:8080."
_CLIENT_PROPERTY_OPTIONS = (
    "--command-config",
    "--consumer.config",
    "--producer.config",
    "--consumer-property",
    "--producer-property",
    "-X",
)


@contextmanager
def report_parser_errors(root_context: Any) -> Iterator[None]:
    words = list(root_context.args)  # Click clears them
    try:
        yield
    except _ClickUsageError as error:
        if type(error).__name__ == "NoArgsIsHelpError":  # the help page of a group
            raise
        context = error.ctx or _command_tree.find_invoked_context(root_context, words)
        parameter = None  # the option or argument at fault, if known
        if type(error).__name__ == "NoSuchOption":
            message = _explain_unknown_option(error.option_name, context)
        elif error.message.startswith("No such command '"):
            message = explain_unknown_command(error.message.split("'")[1], context)
        elif error.message.startswith("Got unexpected extra"):
            extra = error.message.partition(" (")[2][:-1]  # "Got unexpected extra arguments (a b)" -> "a b"
            parameter = _find_option_before(extra, words, context)
            advice = _explain_extra_arguments(extra, context) or _explain_placement(parameter, context)
            message = f"{error.message}. {advice}{_command_tree.format_usage(context)}"
        else:
            message = " ".join(error.format_message().replace("Value error, ", "").split())
            if error.message.endswith("does not take a value."):
                message += " Write it alone, or leave it out."
            elif re.search(r"-ms'.* a valid int", message):
                message = message.rstrip(".") + ". Write milliseconds without a unit, such as 60000 for one minute."
            option_name = getattr(error, "option_name", "")
            parameter = getattr(error, "param", None) or _command_tree.find_option(option_name, context)
            message = end_sentence(message) + _explain_parameter(parameter, words, context)
        is_option = parameter is not None and parameter.param_type_name == "option"
        example = f" {describe_form(parameter)}" if is_option else _format_example(context.command)
        notify(f"{end_sentence(message)}{example} See `{context.command_path} --help`.")
        raise typer.Exit(error.exit_code) from None


def _find_option_before(extra: str, words: list[str], context: Any) -> Any:
    for option, _, next_word in read_options(words, context):
        if next_word and f"{extra} ".startswith(f"{next_word} "):
            return option
    return None


def _explain_parameter(parameter: Any, words: list[str], context: Any) -> str:
    if parameter is None:
        return ""
    help_text = _command_tree.format_parameter_help(parameter)
    if parameter.param_type_name == "argument":
        return help_text + _command_tree.format_usage(context)
    return help_text + _command_tree.suggest_sibling(parameter, words, context)


def _find_advice(name: str, context: Any) -> str:
    typed = f"{context.info_name if context.parent else ''} {name}"
    return next((advice for pattern, advice in _ADVICE_BY_PATTERN.items() if re.fullmatch(pattern, typed)), "")


def explain_unknown_command(name: str, context: Any) -> str:
    if advice := _find_advice(name, context):
        return f"No such command {name!r}. {advice}"
    if context.parent is None:
        groups = {group: context.command.get_command(context, group).commands for group in ("audit", "mcp")}
        # Listed by hand, so that a typo does not import the Kafka client.
        groups |= {"topics": ("apply", "check", "print", "acls"), "broker": ("start", "stop", "status")}
        if matches := [f"'{group} {name}'" for group, commands in groups.items() if name in commands]:
            matches += [repr(ours) for ours in ("run", "table", "doctor") if name in _EQUIVALENTS[ours]]
            return f"No such command {name!r}. Did you mean {' or '.join(matches)}?"
    elif name in _command_tree.list_subcommands(context.find_root()):
        return f"No such command {name!r}. Did you mean `epochfence {name}`?"
    subcommands = _command_tree.list_subcommands(context)
    hint = _suggest(name, subcommands) or (f" Use one of {', '.join(subcommands)}." if subcommands else "")
    return f"No such command {name!r}.{hint}"


def _explain_extra_arguments(extra: str, context: Any) -> str:
    if context.info_name in ("send", "fold"):
        return f"Pass events on standard input: `{context.command_path} < FILE`."
    options = _list_options(context)
    if extra.startswith(("\N{EM DASH}", "\N{EN DASH}")):
        return "Start an option with two plain hyphens."
    if extra.lower() in ("true", "false", "yes", "no"):
        return "A flag takes no value: write it alone, or leave it out."
    if "--since" in options and re.match(r"\d\d?:\d\d", extra):
        return "Join the date and time with T, and add a zone, as in 2026-01-31T14:30Z."
    if re.match(r"((second|minute|min|hour|day|week)s?|ago)( |$)", extra):
        return "Write a duration as one word, such as 10m, 2h or 7d."
    if advice := _explain_extra_location(extra, options):
        return advice
    if (option := f"--{re.split('[ =]', extra)[0]}") in options:
        return f"Did you mean {option!r}?"
    return ""


def _explain_placement(option_before: Any, context: Any) -> str:
    if option_before and not option_before.is_flag and option_before.opts[0] not in SHARED_OPTIONS:
        return f"Only the first word after {option_before.opts[0]} is its value: text with spaces needs quotes."
    advice = "Put each value after its option, in quotes if it has spaces."
    if "--ids" in _list_options(context):
        advice += " For a reason, use --note TEXT. For several calls, list their ids in a file and pass --ids FILE."
    elif len(arguments := _list_arguments(context)) == 1 and not option_before:
        advice = f"Give one {arguments[0]}, in quotes if it has spaces, and put any other value after its option."
    elif "--call" in _list_options(context):
        advice += " For one call, use --call CALL_ID."
    elif context.info_name in ("verify", "rejected", "report"):
        advice += " No option selects a call: for one call, use `epochfence audit timeline CALL_ID`."
    return advice + _format_accepted(context)


def _explain_extra_location(extra: str, options: list[str]) -> str:
    if extra.endswith(".toml"):
        return "Pass a settings file with --config FILE."
    if "--log" in options and (extra.startswith("file:") or extra.endswith(".epochfence")):
        return "Pass a log file with --log file:PATH."
    if "--from" in options and os.path.isdir(extra):  # noqa: PTH112
        return "Pass an export with --from DIR."
    if "--html" in options and extra.endswith(".html"):
        return "Write a page with --html FILE."
    if "--listen" in options and re.fullmatch(r"(\S*:)?\d+", extra):
        return _LISTEN_ADVICE
    if "--log" in options and (usage := explain_non_log(extra)):
        return f"{usage}."
    return ""


def _list_arguments(context: Any) -> list[str]:
    return [item.metavar or item.name.upper() for item in context.command.params if item.param_type_name == "argument"]


def _format_accepted(context: Any) -> str:
    arguments = [f"{name} (without an option name)" for name in _list_arguments(context)]
    options = [option for option in _list_options(context) if option not in context.help_option_names]
    return f" The command takes {', '.join(arguments + options) or 'no arguments'}."


def _format_example(command: Any) -> str:
    example = re.search(r"Example: (.+)", command.epilog or "")
    return f" Example: `{example[1]}`." if example else ""


def _list_options(context: Any) -> list[str]:
    parameters = [item for item in context.command.get_params(context) if not getattr(item, "hidden", False)]
    return [option for parameter in parameters for option in parameter.opts if option.startswith("-")]


def _explain_unknown_option(name: str, context: Any) -> str:
    options = _list_options(context)
    subcommands = _command_tree.list_subcommands(context)
    if advice := _find_advice(name, context):
        hint = f" {advice}"
    elif name in _CLIENT_PROPERTY_OPTIONS:
        hint = " Put Kafka client properties under [kafka] in epochfence.toml, or in the file that --config names."
    elif name in SHARED_OPTIONS and subcommands:
        return f"Option {name!r} needs {'' if name == '--json' else 'a value and '}a subcommand."
    elif name == "--log" and "--bootstrap-servers" in options:
        hint = " This command needs Kafka: use --bootstrap-servers."
    elif name in _VARIABLE_BY_OPTION and context.parent.info_name == "mcp":
        hint = f" Set {_VARIABLE_BY_OPTION[name]} instead."
    elif name in SHARED_OPTIONS:
        hint = f" `{context.command_path}` does not take it."
    elif name in ("--port", "--host", "--bind", "-p") and "--listen" in options:
        hint = f" {_LISTEN_ADVICE}"
    elif name == "--dry-run" and "--apply" in options:
        hint = " Leave out --apply for a dry run."
    elif (argument := name.lstrip("-").replace("-", "_").upper()) in _list_arguments(context):
        hint = f" Write {argument} without an option name."
    elif subcommands:
        hint = _suggest(name, [*options, *SHARED_OPTIONS, *subcommands]) or " A subcommand's own options go after it."
    else:
        hint = _suggest(name, options) or _suggest_variable(name)
        hint = hint or _command_tree.suggest_commands(name, context) + _format_accepted(context)
    return f"No such option: {name}.{hint}"


def _suggest_variable(option: str) -> str:
    from epochfence.settings import Settings  # slow to import

    name = option.lstrip("-").replace("-", "_")
    return f" Set EPOCHFENCE_{name.upper()}, or `{name}` in epochfence.toml." if name in Settings.model_fields else ""


def _suggest(name: str, candidates: list[str]) -> str:
    matches = [candidate for candidate in candidates if name in _EQUIVALENTS.get(candidate, ())]
    # Compare without hyphens, which would make all short options look alike.
    by_stem = {candidate.lstrip("-"): candidate for candidate in candidates}
    matches += [by_stem[stem] for stem in get_close_matches(name.lstrip("-").lower(), by_stem, cutoff=0.65)]
    return f" Did you mean {matches[0]!r}?" if matches else ""
