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
from functools import cache, wraps
from importlib import import_module
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_group

from epochfence.cli._missing_log import explain_location
from epochfence.cli._options import COMPLETION_VARIABLE, ConfigFile, LogFile
from epochfence.cli._parser_errors import CheckedCommand, describe_unknown_command, report_parser_errors
from epochfence.cli._shared_options import HELP_OPTIONS, move_shared_options
from epochfence.cli._streams import ReaderLeftError, flush_output, install_streams
from epochfence.errors import EpochfenceError, SettingsError, UsageError, get_missing
from epochfence.text.input import CONFIG_VARIABLE, expand_home
from epochfence.text.local_paths import disambiguate
from epochfence.text.printable import printable

COMMAND_GROUPS = {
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
    "Fence an MCP server": {"mcp": "Fence the tools of an MCP server."},
    "Set up and check the system": {
        "doctor": "Diagnose the cluster, topics, processor and calls, and suggest remedies.",
        "broker": "Start, stop or inspect a local single-node Apache Kafka.",
        "topics": "Create, check or print the topics, and print the ACLs of each role.",
        "run": "Run the processor: it reads every event and writes one decision for each, until SIGTERM or Ctrl-C.",
    },
    "Maintain the log": {
        "backup": "Copy what is new in the log to a folder or a bucket, as a recovery point that `import` restores.",
        "archive": "Move old calls to an archive directory to shrink the log. Their keys no longer deduplicate.",
        "import": "Restore a backup or a full export into a new file or empty topics.",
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
    "Get help": {
        "help": "Print the help of a command.",
        "version": "Print the version.",
        "completion": "Print a shell completion script.",
    },
}
"""Help heading -> subcommand -> summary, everyday tasks first. Duplicated here so that `--help` imports nothing."""
GROUP_BY_COMMAND = {command: group for group, commands in COMMAND_GROUPS.items() for command in commands}
"""Each key is also the name of the subcommand's module in this package."""

_OPTION_BY_SETTING = {"log": "--log", "slot": "--slot", "metrics_address": "--metrics-address"}
"""The options whose values `load_settings` can reject."""
_KAFKA_ONLY_MODULES = ("epochfence.cli.topics", "epochfence.cli.demo", "epochfence.cli.publish")
"""Subcommands that need a cluster, so they have no `--log`."""


@contextmanager
def _override_environment(config: str | None, log: str | None = None) -> Iterator[None]:
    """Temporarily export --config and --log for child processes. --log also blanks the bootstrap servers."""
    overrides = {
        CONFIG_VARIABLE: config,
        "EPOCHFENCE_LOG": log,
        "EPOCHFENCE_BOOTSTRAP_SERVERS": None if log is None else "",
    }
    previous = {name: os.environ.get(name) for name in overrides}
    os.environ.update({name: value for name, value in overrides.items() if value is not None})
    try:
        yield
    finally:
        for name, value in previous.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def _add_common_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a subcommand to add `--config`, and `--log` if it supports file logs.

    The wrapper also expands `~` in path arguments, which shells leave alone in `--html=~/a`.
    """
    signature = inspect.signature(function)
    if "config" in signature.parameters:  # already wrapped: module-level Typer groups are reused across invocations
        return function
    options: dict[str, Any] = {"config": ConfigFile}
    if "bootstrap_servers" in signature.parameters and function.__module__ not in _KAFKA_ONLY_MODULES:
        options["log"] = LogFile

    @wraps(function)
    def wrapper(*, config: str | None, log: str | None = None, **kwargs: Any) -> Any:
        if log is not None and kwargs.get("bootstrap_servers") is not None:
            raise UsageError("--log and --bootstrap-servers cannot be used together: give one of them")
        if log is not None and kwargs.get("from_dir") is not None:
            raise UsageError("--log and --from cannot be used together: give one of them")
        kwargs = {name: _expand_paths(value) for name, value in kwargs.items()}
        arguments = {**kwargs, "log": log}
        with _override_environment(config, log):
            try:
                return function(**kwargs)
            except SettingsError as error:
                raise _blame_options(error, arguments) from None
            except EpochfenceError as error:
                if hint := explain_location(get_missing(error), arguments):
                    error.args = (f"{error}{hint}",)
                raise

    # Typer discovers options from the signature and annotations, so extend both.
    extra_parameters = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=option)
        for name, option in options.items()
    ]
    wrapper.__signature__ = signature.replace(parameters=[*signature.parameters.values(), *extra_parameters])  # type: ignore[attr-defined]
    wrapper.__annotations__ = {**function.__annotations__, **options}
    return wrapper


def _blame_options(error: SettingsError, arguments: dict[str, Any]) -> SettingsError:
    """Name the options that the user typed. They reach the settings as keywords or, like --log, as variables."""
    problems = []
    for setting, source, advice in error.problems:
        option = _OPTION_BY_SETTING.get(setting)
        problems.append((setting, option if option and arguments.get(setting) else source, advice))
    return SettingsError(problems)


def _expand_paths(value: object) -> object:
    if isinstance(value, list):
        return [_expand_paths(item) for item in value]
    return disambiguate(expand_home(value)) if isinstance(value, Path) else value


def _prepare_commands(sub_app: typer.Typer) -> None:
    for command in sub_app.registered_commands:
        assert command.callback is not None
        command.callback = _add_common_options(command.callback)
        command.cls = CheckedCommand
        command.help = unwrap_paragraphs(inspect.getdoc(command.callback) or "")
    for group in sub_app.registered_groups:
        assert group.typer_instance is not None
        _prepare_commands(group.typer_instance)


def _hide_flag_metavars(command: Any) -> Any:
    """Typer would print `<bool>` after each flag in the help, as if the flag took a value."""
    for parameter in command.get_params(typer.Context(command, help_option_names=HELP_OPTIONS)):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_metavars(subcommand)
    return command


def unwrap_paragraphs(text: str) -> str:
    """Join each paragraph and list item into one line, so that the help is wrapped to the terminal's width."""
    return re.sub(r"(?<!\n)\n(?!\n|- ) *", " ", text)


class _LazyGroup(TyperGroup):
    """A command group that imports a subcommand's module on first use, to keep startup fast.

    Click objects are typed as `Any`, because newer Typer releases vendor their own copy of Click.
    """

    _is_listing = False

    @contextmanager
    def _listing(self) -> Iterator[None]:
        """Make `get_command` return only a name and a summary, which needs no import."""
        self._is_listing = True
        try:
            yield
        finally:
            self._is_listing = False

    def format_help(self, ctx: Any, formatter: Any) -> None:
        with self._listing():
            super().format_help(ctx, formatter)

    def shell_complete(self, ctx: Any, incomplete: str) -> Any:
        with self._listing():
            return super().shell_complete(ctx, incomplete)

    def get_help_option(self, ctx: Any) -> Any:
        option = super().get_help_option(ctx)
        if option is not None:
            option.metavar = ""  # see _hide_flag_metavars
        return option

    def list_commands(self, ctx: Any) -> list[str]:
        return list(GROUP_BY_COMMAND)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        args = move_shared_options(args, lambda name: isinstance(self.get_command(ctx, name), TyperGroup))
        with report_parser_errors(ctx):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        with report_parser_errors(ctx):
            return super().invoke(ctx)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] not in GROUP_BY_COMMAND and not ctx.resilient_parsing:  # Typer suggests only imported subcommands
            ctx.fail(describe_unknown_command(args[0], ctx))
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in GROUP_BY_COMMAND:
            return None
        group = GROUP_BY_COMMAND[cmd_name]
        if self._is_listing:
            return TyperCommand(cmd_name, help=COMMAND_GROUPS[group][cmd_name], rich_help_panel=group)
        sub_app = typer.Typer()
        import_module(f"epochfence.cli.{cmd_name}").register(sub_app)
        _prepare_commands(sub_app)
        command = _hide_flag_metavars(get_group(sub_app).commands[cmd_name])
        command.rich_help_panel = group
        return command


app = typer.Typer(
    name="epochfence",
    cls=_LazyGroup,
    help="A fence in front of every tool call that has a durable effect. `epochfence demo` shows it at work.",
    epilog="--config, --log, --bootstrap-servers, --prefix and --json may go before or after a command that has them.",
    context_settings={"help_option_names": HELP_OPTIONS},
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)


def _print_version(context: typer.Context, requested: bool) -> None:
    if requested and not context.resilient_parsing:  # which is set during shell completion
        from epochfence.cli.version import print_version

        print_version()
        raise typer.Exit()


@app.callback()
def _root(
    context: typer.Context,
    config: ConfigFile = None,
    version: bool = typer.Option(
        False, "--version", metavar="", callback=_print_version, is_eager=True, help="Print the version."
    ),
) -> None:
    context.with_resource(_override_environment(config))
    # The subcommand's module is imported by now, so re-enable the garbage collection that main() paused.
    _freeze_gc_once()
    gc.enable()


@cache
def _freeze_gc_once() -> None:
    """Exempt all existing objects from garbage collection. Cached, because a program may call main() repeatedly."""
    gc.freeze()


def main() -> None:
    """Run a subcommand and exit. An EpochfenceError becomes one line on stderr and its exit code."""
    install_streams()
    if os.environ.get("COLUMNS") == "0":
        del os.environ["COLUMNS"]  # it means an unknown width, but rich would print nothing
    if COMPLETION_VARIABLE in os.environ:
        # Typer wraps descriptions to this width, and fish would offer each extra line as a completion.
        os.environ["COLUMNS"] = "10000"
        # Typer registers its shells only along with its own --install-completion option, which is turned off.
        import_module("typer.completion").completion_init()
    # Pause garbage collection during imports. Modules live until exit, and scanning them would take a quarter of a
    # short subcommand's run time.
    gc.disable()
    exit_code: Any = 0
    failure: EpochfenceError | None = None
    try:
        app()
    except SystemExit as system_exit:
        exit_code = system_exit.code
    except EpochfenceError as error:
        failure = error
    finally:
        # `--help` exits before `_root` runs.
        _freeze_gc_once()
        gc.enable()
    failure = failure or flush_output()
    if failure is not None:
        exit_code = exit_code or failure.exit_code
        if not isinstance(failure, ReaderLeftError):
            # The message may quote a user's or a sender's text, so control characters are escaped.
            print(f"epochfence: {printable(str(failure))}", file=sys.stderr)
    sys.exit(exit_code)
