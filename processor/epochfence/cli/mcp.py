"""`epochfence mcp`: a proxy that fences tool calls between any MCP client and server.

Most imports are local, because every MCP client launches `serve` and waits for it to start.
"""

import asyncio
import json
import os
import re
import shlex
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperGroup

from epochfence.cli._streams import notify, print_json
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.text.formatting import printable

if TYPE_CHECKING:
    from epochfence.mcp_proxy.authoring.check import ToolAssessment
    from epochfence.mcp_proxy.status import ConfigStatus
    from epochfence.testing.probing.mcp.probe import ProbeStep


_SERVER_META_KEY = "epochfence.mcp.server"
"""The `ctx.meta` key for a server command line or URL that was passed instead of a config."""
_SERVE_FORMS = "Write `epochfence mcp FILE`, `epochfence mcp https://HOST/mcp` or `epochfence mcp -- COMMAND ARG...`"
_PROBE_FORMS = {
    "ARGUMENTS": """Pass the tool's arguments inline, as one JSON object in single quotes: '{"seat": "12"}'""",
    "--read": """Quote one tool and its JSON together for each --read: --read 'get_seat {"seat": "12"}'""",
}
"""The correct form of each JSON input of `probe`. An error about such an input ends with it."""


class _ServeByDefault(TyperGroup):
    """Expands `mcp FILE`, `mcp URL` and `mcp -- COMMAND` to `mcp serve ...`. Client configs use these short forms."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if args and args[0] not in self.commands and ("--" in args or not args[0].startswith("-")):
            args = ["serve", *args]
        if args[:1] == ["serve"]:
            args, ctx.meta[_SERVER_META_KEY] = _split_server_args(args)
            words = list(takewhile(lambda arg: not arg.startswith("--"), args[1:]))
            # Click would blame a later word of a server command that lacks its `--`.
            if len(words) > 1 and not _is_config_path(words[0]) and not ctx.resilient_parsing:
                raise UsageError(_explain_missing_server(Path(words[0])))
        return super().parse_args(ctx, args)


def _require_config(file: Path) -> None:
    if not os.path.exists(file):  # noqa: PTH110
        raise UsageError(_explain_missing_config(file))


def _explain_missing_config(file: Path) -> str:
    command = f"epochfence mcp check {shlex.quote(str(file))} --apply -- COMMAND"
    return f"cannot read {file}: no such file. Check the path, or write a config with `{command}`"


def _explain_missing_server(file: Path) -> str:
    if file.suffix == ".toml":
        return _explain_missing_config(file.absolute())
    return f"{str(file)!r} is not a subcommand or a config file. {_SERVE_FORMS}"


def _split_server_args(args: list[str]) -> tuple[list[str], list[str]]:
    """Return (arguments for `serve`, the server's command line or URL). The second list may be empty."""
    if args[1:] and args[1].startswith(("http://", "https://")):
        return [args[0], *args[2:]], [args[1]]
    if "--" not in args:
        return args, []
    separator_index = args.index("--")
    server = args[separator_index + 1 :]
    # `--` can also precede a config file whose name starts with a hyphen.
    if len(server) == 1 and _is_config_path(server[0]):
        return args, []
    return args[:separator_index], server


def _is_config_path(arg: str) -> bool:
    return arg.endswith(".toml") or (os.path.isfile(arg) and not os.access(arg, os.X_OK))  # noqa: PTH113


_HELP = """Fence the tools of an MCP server.

In your MCP client's settings, replace the server's command with one of these:

- `epochfence mcp -- COMMAND` fences a local server, without a config.
- `epochfence mcp URL` fences a remote server.
- `epochfence mcp FILE` uses a config, which can add undos.
"""
mcp = typer.Typer(cls=_ServeByDefault, no_args_is_help=True, help=_HELP)

ConfigArgument = Annotated[Path, typer.Argument(metavar="FILE", help="Names the server and its fenced tools.")]
TargetArgument = Annotated[
    str, typer.Argument(metavar="FILE_OR_URL", help="A config with a `url`, or the server's URL.")
]


def register(app: typer.Typer) -> None:
    app.add_typer(mcp, name="mcp")


@mcp.command(epilog="Example: epochfence mcp serve -- npx -y @modelcontextprotocol/server-memory")
def serve(
    context: typer.Context,
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE | URL | -- COMMAND...", help="A config. Or the server itself: its URL or its command line."
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Serve clients on streamable HTTP at http://HOST:PORT/mcp instead."),
    ] = None,
    public_url: Annotated[
        str | None, typer.Option(metavar="URL", help="With --listen: the public URL, if behind a reverse proxy.")
    ] = None,
    allow_origin: Annotated[
        list[str] | None,
        typer.Option(metavar="ORIGIN", help="With --listen: also accept requests with this Origin. Repeatable."),
    ] = None,
) -> None:
    """Proxy an MCP server and fence its tools. `serve` is the default subcommand.

    An MCP client starts this command in place of the server. Standard input and output belong to the protocol. Calls of
    fenced tools go through the log; every other message passes through unchanged.

    Without a config, every call that may write runs to completion. If the client stops waiting, the model gets the
    outcome with its next tool result, and a repeated call does not run twice.

    With --listen, every client needs the value of EPOCHFENCE_MCP_TOKEN as its bearer token. Only a server behind a URL
    that requires a token itself needs no such variable, and then gets each client's own token.

    Exit codes:

    - 0: the client disconnected.
    - 1: FILE is invalid, the server could not be started, or the daemon exited.
    """
    file = _resolve_config(file, context.meta.get(_SERVER_META_KEY, []))
    if listen is not None:
        from epochfence.mcp_proxy.transport.listen import serve as serve_http

        if not os.path.exists(file):  # noqa: PTH110
            notify(_explain_missing_server(file))  # not an error: the config is read when a client connects
        if any("*" in origin.removesuffix(":*") for origin in allow_origin or []):
            notify("--allow-origin has no wildcard for hosts: repeat it for each origin, as in https://app.example.com")
        # Remove the token from the environment, so that upstream servers do not inherit it.
        token = os.environ.pop("EPOCHFENCE_MCP_TOKEN", None)
        serve_http(file, listen, token, public_url=public_url, origins=allow_origin or [])
        return
    if public_url is not None or allow_origin:
        raise UsageError("--public-url and --allow-origin need --listen, such as --listen 127.0.0.1:8765")
    if not os.path.exists(file):  # noqa: PTH110
        # Not a UsageError: a config that cannot be read exits with 1.
        raise EpochfenceError(_explain_missing_server(file))
    from epochfence.mcp_proxy.pipe import run_pipe

    raise typer.Exit(run_pipe(file))


def _resolve_config(file: Path | None, server: list[str]) -> Path:
    """Return the user's config, or generate one for the server's command line or URL. Raises UsageError."""
    if file is not None:
        if server:
            raise UsageError(f"pass either the config {file} or a server command after --, not both")
        return file
    if not server:
        raise UsageError(f"name a config, a URL, or the server's command line after --. {_SERVE_FORMS}")
    from epochfence.mcp_proxy.authoring.generated_config import write_default_config

    return write_default_config(server)


@mcp.command(epilog="Example: epochfence mcp check fence.toml")
def check(
    file: ConfigArgument,
    server: Annotated[
        list[str] | None,
        typer.Argument(metavar="[-- COMMAND...]", help="The server's command line or URL. Only for a new FILE."),
    ] = None,
    apply: Annotated[bool, typer.Option("--apply", help="Write FILE, if it is new.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one line of JSON for each tool.")] = False,
) -> None:
    """List the tools of a server, how the config treats each, and what each still needs.

    The command starts the server and asks for its tools. It calls none of them, and never changes an existing FILE.

    Exit codes:

    - 0: the config matches the server. What a tool still needs does not fail the check.
    - 1: a tool has warnings, which follow the table, or the server failed.
    - 2: FILE is missing or invalid.
    """
    from epochfence.mcp_proxy.authoring import check as checking
    from epochfence.mcp_proxy.config import parse_config, read_config

    if file.is_dir():
        raise UsageError(f"cannot read {file}: it is a directory. Name the config file, such as {file / 'fence.toml'}")
    if server and server[-1] == "--apply" and not apply:
        notify("--apply after -- goes to the server. To write the config, put it before --")
    new_config = checking.format_new_config(file, server) if server else ""
    if file.exists():
        if new_config:
            checking.require_same_server(file, new_config)
        new_config = ""
    elif not server:
        raise UsageError(_explain_missing_config(file))
    config = parse_config(new_config, file) if new_config else read_config(file)
    assessments = asyncio.run(checking.assess_tools(config))
    if apply and new_config:
        checking.write_config(file, new_config)
    if as_json:
        for assessment in assessments:
            print_json(assessment._asdict())
    else:
        _print_assessments(assessments)
    if new_config and not as_json:
        heading = f"# {'written to' if apply else 'with --apply, this is written to'} {file}"
        typer.echo("\n".join(["", *map(printable, [heading, *new_config.splitlines()])]))
    raise typer.Exit(int(any(assessment.warnings for assessment in assessments)))


@mcp.command(epilog="Example: epochfence mcp login fence.toml")
def login(target: TargetArgument) -> None:
    """Sign in to a server behind a URL with OAuth.

    Opens a browser and waits up to five minutes. Tokens are stored in a file that only you can read, and are refreshed
    automatically.

    Exit codes:

    - 0: you are signed in.
    - 1: the login was declined, or it failed.
    """
    from epochfence.mcp_proxy.transport.login import resolve_login_target, sign_in

    typer.echo(f"signed in: {asyncio.run(sign_in(resolve_login_target(target)))}")


@mcp.command(epilog="Example: epochfence mcp logout fence.toml")
def logout(target: TargetArgument) -> None:
    """Delete the tokens of a login, and ask the provider to revoke them."""
    from epochfence.mcp_proxy.transport.login import resolve_login_target, sign_out

    is_revoked = asyncio.run(sign_out(resolve_login_target(target)))
    if is_revoked is None:
        typer.echo("there is no login for this server")
    else:
        typer.echo("the tokens are deleted" + (" and revoked" if is_revoked else ". The provider has not revoked them"))


@mcp.command(epilog="Example: epochfence mcp status")
def status(
    file: Annotated[
        Path | None, typer.Argument(metavar="FILE", help="Show this config. Default: all that were used here.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one line of JSON for each config.")] = False,
) -> None:
    """Show unfinished fenced calls, and the host that made each.

    `epochfence resolve` closes an escalated call.

    Exit codes:

    - 0: no operator is needed.
    - 1: an operator must resolve a call, start its client, or sign in.
    - 3: the log does not answer. The command shows what this machine remembers.
    """
    from epochfence.logger import configure_logs
    from epochfence.mcp_proxy import status as config_status

    configure_logs()
    if file is not None:
        _require_config(file)
    statuses = asyncio.run(config_status.fetch_statuses(file))
    _print_statuses(statuses, as_json=as_json)
    # `waits` says what blocks a call's undo, and `why` is the error of an unreadable config or log.
    if any(call.state == config_status.STATE_ESCALATED or call.waits for report in statuses for call in report.calls):
        raise typer.Exit(1)
    if any(report.why is not None for report in statuses):
        raise typer.Exit(ClusterError.exit_code)


@mcp.command(epilog="""Example: epochfence mcp probe fence.toml book '{"seat": "12"}' --apply""")
def probe(
    file: ConfigArgument,
    tool: Annotated[str, typer.Argument(metavar="TOOL", help="Call this fenced tool.")],
    arguments: Annotated[
        str | None, typer.Argument(metavar="ARGUMENTS", help="Its arguments, as a JSON object. Default: none.")
    ] = None,
    apply: Annotated[bool, typer.Option("--apply", help="Call the tool. Without it, only print the plan.")] = False,
    read: Annotated[
        list[str] | None,
        typer.Option(metavar="'TOOL ARGUMENTS'", help="Read the state with this call too. It may be repeated."),
    ] = None,
    ignore: Annotated[
        list[str] | None,
        typer.Option(metavar="TOOL", help="Do not compare this tool's results, such as file sizes."),
    ] = None,
) -> None:
    """Try a tool's undo on your own server: make a late call without the fence and with it.

    The command calls TOOL up to 11 times and undoes each call. It reads the state before a call and after its undo,
    and compares. It tries a new object and an existing one. A wrong undo can damage the object, so name one that you
    can spare. Finally it makes the server fail, and checks that the config recognizes the errors.

    Exit codes:

    - 0: each undo has run, and no reading shows a difference.
    - 1: an undo is wrong or has failed, an error is misread, or the server failed.
    """
    from epochfence.logger import WARNING, configure_logs
    from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
    from epochfence.testing.probing.mcp.probe import McpProbe
    from epochfence.testing.probing.mcp.target import WrongUndoError

    configure_logs(WARNING)
    reads = [ToolRequest(*_parse_read(spec)) for spec in read or []]
    tool_arguments = parse_tool_arguments(arguments or "{}")
    _require_config(file)
    undo_probe = McpProbe(file, tool, tool_arguments, _print_probe_step, reads, ignore or ())
    if not apply:
        undo = undo_probe.describe_undo()
        typer.echo(f"with --apply, {tool} is called up to 11 times on the server of {file}, and undone by {undo}")
        typer.echo("Tools with readOnlyHint, and those in `reads`, are called too")
        return
    typer.echo("Without the fence")
    try:
        asyncio.run(undo_probe.run_unfenced())
        if undo_probe.changed_nothing:
            typer.echo("  no reading changed. If the object already has this value, probe with another value")
        else:
            typer.echo("  the effect was LEFT STANDING, until the probe cleaned up")
        typer.echo("\nWith the fence")
        is_escalated = asyncio.run(undo_probe.run_fenced())
        asyncio.run(undo_probe.run_with_errors())
    except WrongUndoError:
        typer.echo(f"\n{undo_probe.build_report()}")
        raise
    except (EpochfenceError, KeyboardInterrupt):
        for call in undo_probe.open_calls:
            notify(f"not undone, so check the backend: {call}")
        raise
    report = undo_probe.build_report()
    if is_escalated:
        typer.echo(f"  the effect was LEFT STANDING: a person must look\n\n{report}")
        raise typer.Exit(1)
    if report.incomplete:
        typer.echo(f"\n{report}")
    elif undo_probe.is_proven:
        typer.echo(f"  nothing was left: the state reads as before the call\n\n{report}")
    else:
        typer.echo("  the undo has run, but no tool has read the effect, so the probe has proved nothing")
        typer.echo(f"  list the server's read tools in `reads`, or name a call that reads it with --read\n\n{report}")


def _parse_read(spec: str) -> tuple[str, dict[str, Any]]:
    name, _, text = spec.partition(" ")
    if re.search(r"^-|^$|[{(=]", name):
        raise UsageError(f"--read must start with a tool's name, then a space. {_PROBE_FORMS['--read']}")
    return name, parse_tool_arguments(text or "{}", "--read")


def parse_tool_arguments(text: str, source: str = "ARGUMENTS") -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError as error:
        raise UsageError(f"invalid {source}: the arguments are not JSON: {error}. {_PROBE_FORMS[source]}") from None
    if not isinstance(value, dict):
        raise UsageError(f"invalid {source}: the arguments must be a JSON object. {_PROBE_FORMS[source]}")
    return value


# ---- output -----------------------------------------------------------------------------------------------------


def _print_assessments(assessments: "list[ToolAssessment]") -> None:
    from epochfence.cli._line_printer import Cell, LinePrinter
    from epochfence.mcp_proxy.authoring.check import NEEDS

    rows = [("TOOL", "FENCED", "UNDONE", "NEEDS")]
    for assessment in assessments:
        fenced = "yes" if assessment.fenced else "no"
        rows.append((printable(assessment.tool), fenced, printable(assessment.undone), ", ".join(assessment.needs)))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    printer = LinePrinter()
    for row in rows:
        printer.print_row([Cell(text, width) for text, width in zip(row, widths, strict=True)])
    for key, explanation in NEEDS.items():
        if any(key in assessment.needs for assessment in assessments):
            printer.print_text(f"{key}: {explanation}")
    for assessment in assessments:
        for warning in assessment.warnings:
            printer.print_text(f"[tools.{printable(assessment.tool)}]: {printable(warning)}")


def _print_statuses(statuses: "list[ConfigStatus]", *, as_json: bool) -> None:
    from epochfence.cli._line_printer import Cell, LinePrinter, format_utc_time

    printer = LinePrinter()
    for report in statuses:
        if as_json:
            print_json({**report._asdict(), "calls": [call._asdict() for call in report.calls]})
            continue
        daemon = "its daemon runs" if report.keeper_runs else "no daemon runs"
        printer.print_text(f"{printable(report.config)}: {daemon}, open calls: {len(report.calls)}")
        if report.why is not None:
            printer.print_text(f"  {printable(report.why)}")
        for call in report.calls:
            cells = [format_utc_time(call.since_ms), call.tool, call.call_id, call.state, f"by {call.by}"]
            printer.print_row([Cell(f"  {printable(text)}", is_id=text == call.call_id) for text in cells])
            if call.waits:
                printer.print_text(f"    {printable(call.waits)}")
    if not statuses and not as_json:
        printer.print_text("no config was used here")


def _print_probe_step(step: "ProbeStep") -> None:
    from epochfence.cli._line_printer import LinePrinter

    printer = LinePrinter()
    printer.print_text(f"  {step.elapsed_s:5.2f} s  {step.actor:8}{printable(' '.join(step.action.split()))}")
    printer.flush()
