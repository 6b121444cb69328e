"""The entry point of the `epochfence` command.

Each subcommand is a thin module in this package with a `register(app)` function, imported only when it is invoked. This
module adds the shared --config and --log options, and turns errors into exit codes. docs/reference/cli.md is generated
from the help texts.
"""

import gc
import inspect
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from functools import cache, wraps
from importlib import import_module
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_group

from epochfence import __version__
from epochfence.cli._options import ConfigFile, LogFile
from epochfence.cli._streams import ReaderLeftError, connect, finished
from epochfence.engine.hot_path import hot_path
from epochfence.errors import EpochfenceError, UsageError
from epochfence.text.input import CONFIG_VARIABLE, at_home
from epochfence.text.printable import printable

GROUPS = {
    "Inspect calls": {
        "table": "Print the current state of each retained call.",
        "audit": "Verify the log, and find out what happened. Read-only.",
        "console": "Serve a web dashboard: escalated calls, outcomes over time, search, conversations and timelines.",
        "watch": "Send an alert for each escalated call, with its tool, conversation, cause and the command "
        "that resolves it.",
    },
    "Act on calls": {
        "resolve": "Resolve escalated calls (`needs a person`): retry the undo, or record that the effect is "
        "gone or stays.",
        "undo": "Roll back calls in any state, including successful ones, newest first.",
    },
    "Fence an MCP server": {
        "mcp": "Fence the tools of an MCP server.",
    },
    "Set up and check the system": {
        "doctor": "Diagnose the cluster, topics, processor and calls, and suggest remedies.",
        "broker": "A single-node Apache Kafka for this machine.",
        "topics": "Create, check or print the topics, and print the ACLs of each role.",
        "run": "Run the processor: it reads every event and writes one decision for each, until SIGTERM or Ctrl-C.",
    },
    "Maintain the log": {
        "archive": "Move old calls to an archive directory to shrink the log. Their keys no longer deduplicate.",
        "import": "Restore a full export into a new file or empty topics.",
        "compact": "Migrate a 0.2.0 file log to the compact format. No record is lost, but 0.2.0 can no "
        "longer open it.",
        "repair": "Diagnose a partition on which the processor cannot start, and repair it with --apply.",
    },
    "Connect other programs": {
        "send": "Produce events from JSON Lines on standard input.",
        "decisions": "Print the committed decisions, oldest first.",
        "publish": "Write a record to the topic `outcomes` for each call that has ended or changed, until "
        "SIGTERM or Ctrl-C.",
    },
    "Try the protocol": {
        "demo": "Show a ghost write on a real broker, without the fence and with it, and prove the result "
        "from the log.",
        "simulate": "Run traces of events through the protocol, and check its properties. No broker is needed.",
        "fold": "Read events from standard input, and print the decision on each. No broker is needed.",
        "explore": "Model-check the protocol: explore every interleaving of one call's events, up to a bound.",
    },
}
"""Help heading -> subcommand -> summary line. The summaries are duplicated here so that `--help` imports nothing.

The help and docs/reference/cli.md follow this order, with everyday tasks first.
"""
VERBS = {verb: group for group, verbs in GROUPS.items() for verb in verbs}
"""Each key is also the name of the subcommand's module in this package."""

_OF_KAFKA = ("epochfence.cli.topics", "epochfence.cli.demo", "epochfence.cli.publish")
"""Subcommands that need a cluster, so they have no `--log`."""


@contextmanager
def _settings_in(config: str | None, log: str | None = None) -> Iterator[None]:
    """Temporarily export --config and --log as environment variables, so that child processes inherit them.

    --log also blanks any bootstrap servers set in the environment.
    """
    given = {
        CONFIG_VARIABLE: config,
        "EPOCHFENCE_LOG": log,
        "EPOCHFENCE_BOOTSTRAP_SERVERS": None if log is None else "",
    }
    before = {name: os.environ.get(name) for name in given}
    os.environ.update({name: value for name, value in given.items() if value is not None})
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def _as_every_verb(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a subcommand to add `--config`, and `--log` if it supports file logs.

    The wrapper also expands `~` in path arguments, which shells leave alone in `--html=~/a`.
    """
    signature = inspect.signature(function)
    if "config" in signature.parameters:
        # Already wrapped: module-level Typer groups are reused across invocations.
        return function
    options: dict[str, Any] = {"config": ConfigFile}
    if "bootstrap_servers" in signature.parameters and function.__module__ not in _OF_KAFKA:
        options["log"] = LogFile

    @wraps(function)
    def verb(*, config: str | None, log: str | None = None, **values: Any) -> Any:
        if log is not None and values.get("bootstrap_servers") is not None:
            raise UsageError("--log names a file and --bootstrap-servers a cluster: give one of them")
        if log is not None and values.get("from_dir") is not None:
            raise UsageError("--log names a log and --from an export: give one of them")
        paths = {name: at_home(value) for name, value in values.items() if isinstance(value, Path)}
        with _settings_in(config, log):
            return function(**{**values, **paths})

    # Typer discovers options from the signature and annotations, so extend both.
    added = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=option)
        for name, option in options.items()
    ]
    verb.__signature__ = signature.replace(parameters=[*signature.parameters.values(), *added])  # type: ignore[attr-defined]
    verb.__annotations__ = {**function.__annotations__, **options}
    return verb


def _finish(verb: typer.Typer) -> None:
    for command in verb.registered_commands:
        assert command.callback is not None
        command.callback = _as_every_verb(command.callback)
        command.help = unwrapped(inspect.getdoc(command.callback) or "")
    for group in verb.registered_groups:
        assert group.typer_instance is not None
        _finish(group.typer_instance)


def _without_types_of_flags(command: Any) -> Any:
    """Typer would print `<bool>` after each flag in the help, as if the flag took a value."""
    for parameter in command.get_params(typer.Context(command)):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for inner in getattr(command, "commands", {}).values():
        _without_types_of_flags(inner)
    return command


def unwrapped(text: str) -> str:
    """Join each paragraph and list item into one line, so that the help is wrapped to the terminal's width."""
    return re.sub(r"(?<!\n)\n(?!\n|- ) *", " ", text)


class _Verbs(TyperGroup):
    """A command group that imports a subcommand's module on first use, to keep startup fast.

    Click objects are typed as `Any`, because newer Typer releases vendor their own copy of Click.
    """

    _is_listing = False

    def format_help(self, ctx: Any, formatter: Any) -> None:
        self._is_listing = True
        try:
            super().format_help(ctx, formatter)
        finally:
            self._is_listing = False

    def get_help_option(self, ctx: Any) -> Any:
        option = super().get_help_option(ctx)
        if option is not None:
            # See _hide_flag_metavars.
            option.metavar = ""
        return option

    def list_commands(self, ctx: Any) -> list[str]:
        return list(VERBS)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] not in VERBS and (similar := get_close_matches(args[0], VERBS, n=1)):
            ctx.fail(f"No such command {args[0]!r}. Did you mean {similar[0]!r}?")
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in VERBS:
            return None
        group = VERBS[cmd_name]
        if self._is_listing:
            return TyperCommand(cmd_name, help=GROUPS[group][cmd_name], rich_help_panel=group)
        verb = typer.Typer()
        import_module(f"epochfence.cli.{cmd_name}").register(verb)
        _finish(verb)
        command = _without_types_of_flags(get_group(verb).commands[cmd_name])
        command.rich_help_panel = group
        return command


app = typer.Typer(
    name="epochfence",
    cls=_Verbs,
    help="A fence in front of every tool call that has a durable effect. `epochfence demo` shows it at work.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"epochfence {__version__} (hot path {hot_path()})")
        raise typer.Exit()


@app.callback()
def _root(
    context: typer.Context,
    config: ConfigFile = None,
    version: bool = typer.Option(
        False, "--version", metavar="", callback=_version, is_eager=True, help="Print the version."
    ),
) -> None:
    context.with_resource(_settings_in(config))
    # The subcommand's module is imported by now, so re-enable the garbage collection that main() paused.
    _leave_to_the_end()
    gc.enable()


@cache
def _leave_to_the_end() -> None:
    """Exempt all existing objects from garbage collection. Cached, because a program may call main() repeatedly."""
    gc.freeze()


def main() -> None:
    """Run a subcommand and exit. An EpochfenceError becomes one line on stderr and its exit code."""
    connect()
    # Pause garbage collection during imports. Modules live until exit, and scanning them would take a quarter of a
    # short subcommand's run time.
    gc.disable()
    code: Any = 0
    failure: EpochfenceError | None = None
    try:
        app()
    except SystemExit as ended:
        code = ended.code
    except EpochfenceError as error:
        failure = error
    finally:
        # `--help` exits before `_root` runs.
        _leave_to_the_end()
        gc.enable()
    failure = failure or finished()
    if failure is not None:
        code = code or failure.exit_code
        if not isinstance(failure, ReaderLeftError):
            # The message may quote a user's or a sender's text, so control characters are escaped.
            print(f"epochfence: {printable(str(failure))}", file=sys.stderr)
    sys.exit(code)
