"""The entry point of the `epochfence` command.

Each subcommand is a thin module in this package with a `register(app)` function, imported only when it is invoked. This
module lists them, and turns errors into exit codes. docs/reference/cli.md is generated from the help texts.
"""

import gc
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from epochfence.cli._commands import LazyGroup, build_command, override_environment, resume_gc
from epochfence.cli._options import COMPLETION_VARIABLE, ConfigFile
from epochfence.cli._parser_errors import report_parser_errors
from epochfence.cli._shared_options import HELP_OPTIONS, move_shared_options
from epochfence.cli._streams import ReaderLeftError, flush_output, install_streams
from epochfence.errors import EpochfenceError
from epochfence.text.formatting import printable

COMMAND_GROUPS = {
    "Inspect calls": {
        "table": "Print the current state of each retained call.",
        "audit": "Verify the log, and find out what happened. Read-only.",
        "console": "Serve a web dashboard: escalated and overdue calls, charts, search, conversations and timelines.",
        "watch": "Send an alert for each escalated call, with its tool, conversation, cause and the command "
        "that resolves it.",
    },
    "Act on calls": {
        "resolve": "Resolve escalated calls (`needs a person`): retry the undo, or record that the effect is "
        "gone or stays.",
        "undo": "Roll back calls in any state, including successful ones, newest first.",
        "erase": "Make a tenant's values unreadable for good, in the log and in all its copies.",
    },
    "Fence tools without Python": {
        "serve": "Run tools and undos that are HTTP handlers, and take calls over HTTP, until SIGTERM or Ctrl-C.",
        "mcp": "Fence the tools of an MCP server.",
    },
    "Set up and check the system": {
        "doctor": "Diagnose the cluster, topics, processor and calls, and suggest remedies.",
        "broker": "Start, stop or inspect a local single-node Apache Kafka.",
        "topics": "Create, check or print the topics, and print the ACLs of each role.",
        "run": "Run the processor: it reads every event and writes one decision for each, until SIGTERM or Ctrl-C.",
    },
    "Maintain the log": {
        "backup": "Copy what is new in the log to a folder or a bucket, as a recovery point that `import` restores.",
        "archive": "Move old calls to an archive directory to shrink the log. They can no longer be rolled back.",
        "import": "Restore a backup or a full export into a new file or empty topics.",
        "compact": "Migrate a 0.2.0 file log to the compact format. No record is lost, but 0.2.0 can no "
        "longer open it.",
        "keyring": "List the keys, wrap them with a new master key, or copy one for an auditor.",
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


class _RootGroup(LazyGroup):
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

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in GROUP_BY_COMMAND:
            return None
        group = GROUP_BY_COMMAND[cmd_name]
        if self._is_listing:
            return TyperCommand(cmd_name, help=COMMAND_GROUPS[group][cmd_name], rich_help_panel=group)
        command = build_command(cmd_name, cmd_name)
        command.rich_help_panel = group
        return command


app = typer.Typer(
    name="epochfence",
    cls=_RootGroup,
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
    context.with_resource(override_environment(config))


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
        resume_gc()  # `--help` exits before a subcommand runs
    failure = failure or flush_output()
    if failure is not None:
        exit_code = exit_code or failure.exit_code
        if not isinstance(failure, ReaderLeftError):
            # The message may quote a user's or a sender's text, so control characters are escaped.
            print(f"epochfence: {printable(str(failure))}", file=sys.stderr)
    sys.exit(exit_code)
