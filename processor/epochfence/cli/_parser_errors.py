"""Reports the argument parser's errors as one plain line with a hint, instead of Typer's box."""

from collections.abc import Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Any

import typer

from epochfence.cli._shared_options import SHARED_OPTIONS
from epochfence.cli._streams import notify

_ClickUsageError: Any = typer.BadParameter.__base__
"""Typer does not export this class, and its newer releases vendor their own copy of Click."""

_EQUIVALENTS = {
    "--bootstrap-servers": ("--broker-list", "--brokers", "--broker", "--zookeeper", "-b"),
    "--prefix": ("--topic", "--topic-prefix", "-t"),
    "--replication": ("--replication-factor", "--replicas"),
    "--json": ("--format", "--formatter", "--output", "-o", "-J"),
    "--apply": ("--execute", "--yes"),
    "--follow": ("-f",),
    "--limit": ("--max-messages", "--num", "-n"),
    "--version": ("-v", "-V"),
    "apply": ("create", "alter", "--create", "--alter"),
    "check": ("list", "describe", "--list", "--describe"),
    "send": ("produce",),
    "decisions": ("consume",),
}
"""Our option or subcommand -> its names in Kafka's scripts, kcat and rpk."""
_VARIABLE_BY_OPTION = {
    "--log": "EPOCHFENCE_LOG",
    "--bootstrap-servers": "EPOCHFENCE_BOOTSTRAP_SERVERS",
    "--prefix": "EPOCHFENCE_TOPIC_PREFIX",
}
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
    try:
        yield
    except _ClickUsageError as error:
        if type(error).__name__ == "NoArgsIsHelpError":  # the help page of a group
            raise
        context = error.ctx or root_context
        if type(error).__name__ == "NoSuchOption":
            message = _explain_unknown_option(error.option_name, context)
        elif error.message.startswith("No such command '"):
            message = explain_unknown_command(error.message.split("'")[1], context)
        elif error.message.startswith("Got unexpected extra") and context.info_name in ("send", "fold"):
            message = f"{error.message}. Pass events on standard input: `{context.command_path} < FILE`."
        else:
            message = " ".join(error.format_message().replace("Value error, ", "").split())
        command = context.command_path
        if error.ctx is None and context.invoked_subcommand:
            command += f" {context.invoked_subcommand}"
        notify(f"{message}{'' if message.endswith(('.', '?')) else '.'} See `{command} --help`.")
        raise typer.Exit(error.exit_code) from None


def explain_unknown_command(name: str, context: Any) -> str:
    if context.parent is None:
        # Other groups are left out, because their `check` and `status` are ambiguous.
        audit = context.command.get_command(context, "audit")
        if name in audit.commands:
            return f"No such command {name!r}. Did you mean 'audit {name}'?"
    return f"No such command {name!r}.{_suggest(name, _list_subcommands(context))}"


def _explain_unknown_option(name: str, context: Any) -> str:
    parameters = [item for item in context.command.get_params(context) if not getattr(item, "hidden", False)]
    options = [option for parameter in parameters for option in parameter.opts if option.startswith("-")]
    subcommands = _list_subcommands(context)
    if name in _CLIENT_PROPERTY_OPTIONS:
        hint = " Put Kafka client properties under [kafka] in epochfence.toml, or in the file that --config names."
    elif name in SHARED_OPTIONS and subcommands:
        return f"Option {name!r} needs {'' if name == '--json' else 'a value and '}a subcommand."
    elif name == "--log" and "--bootstrap-servers" in options:
        hint = " This command needs Kafka: use --bootstrap-servers."
    elif name in _VARIABLE_BY_OPTION and context.parent.info_name == "mcp":
        hint = f" Set {_VARIABLE_BY_OPTION[name]} instead."
    elif name in SHARED_OPTIONS:
        hint = f" `{context.command_path}` does not take it."
    elif name == "--dry-run" and "--apply" in options:
        hint = " Leave out --apply for a dry run."
    elif subcommands:
        hint = _suggest(name, [*options, *SHARED_OPTIONS, *subcommands]) or " A subcommand's own options go after it."
    else:
        hint = _suggest(name, options)
    return f"No such option: {name}.{hint}"


def _list_subcommands(context: Any) -> list[str]:
    return context.command.list_commands(context) if hasattr(context.command, "list_commands") else []


def _suggest(name: str, candidates: list[str]) -> str:
    matches = [candidate for candidate in candidates if name in _EQUIVALENTS.get(candidate, ())]
    # Compare without hyphens, which would make all short options look alike.
    by_stem = {candidate.lstrip("-"): candidate for candidate in candidates}
    matches += [by_stem[stem] for stem in get_close_matches(name.lstrip("-").lower(), by_stem, cutoff=0.65)]
    return f" Did you mean {matches[0]!r}?" if matches else ""
