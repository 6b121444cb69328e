"""`epochfence mcp check`: compare a server's tools with the TOML config, and draft the missing `[tools.NAME]` tables.

If a server has `create_issue` and `delete_issue`, the second probably undoes the first:

    [tools.create_issue]
    resource = ["$.arguments.title"]
    undo = "delete_issue"
    undo_arguments = { id = "$.result.json.id" }

But a wrong undo destroys data, so the guess is only a comment until the user has proven it with real calls
(`mcp probe`). Meanwhile the table gets `in_doubt = "finish"`: a call that times out may finish, and is not undone.

`assess_tools` checks and drafts, without calling any tool. Its *warnings* fail the check, while *hints* are only
printed. With `--apply`, the CLI passes the assessments to `apply_draft`, which edits the file.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring import config_mistakes, drafts, proofs, resource_guessing, suspect_arguments
from epochfence.mcp_proxy.authoring.drafts import ToolTable
from epochfence.mcp_proxy.authoring.observed import load_observations
from epochfence.mcp_proxy.authoring.suspect_values import find_suspect_values
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess, guess_undo
from epochfence.mcp_proxy.config import Config, ToolConfig, parse_config, read_config
from epochfence.mcp_proxy.json_paths import uses_root
from epochfence.mcp_proxy.state_directory import get_daemon_files
from epochfence.mcp_proxy.transport.initialization import initialize_session
from epochfence.mcp_proxy.transport.messages import UpstreamServer
from epochfence.mcp_proxy.transport.servers import Handshake, attach_signed_in_user, create_server
from epochfence.mcp_proxy.transport.session import PassThrough, ServerGoneError, Session, SessionFence
from epochfence.mcp_proxy.transport.tool_hints import NO_OBSERVATIONS, ListedTool
from epochfence.system.asyncio_compat import timeout
from epochfence.text.input import read_file
from epochfence.text.printable import printable
from epochfence.text.toml_text import format_toml_lines

_STARTUP_TIMEOUT_S = 60.0
"""`npx` may have to install the server first."""
_LEFTOVER_FINISH_HINT = (
    'the drafted in_doubt = "finish" is still set, so a late call is finished, not undone. Remove that line to undo '
    "late calls, or remove its comment to keep it"
)


@asynccontextmanager
async def open_session(
    config: Config,
    wrap_server: Callable[[UpstreamServer], UpstreamServer] = lambda server: server,
    fence: SessionFence | None = None,
    send_to_client: Callable[[bytes], Awaitable[None]] | None = None,
) -> AsyncIterator[Session]:
    """Start the configured server, and yield an initialized session.

    `wrap_server` can intercept the traffic. Without a `fence`, all calls pass through. Raises EpochfenceError if the
    server exits or does not respond.
    """
    stderr = os.fdopen(os.dup(sys.stderr.fileno()), "wb", buffering=0)  # npx writes its errors there
    launch_options = Handshake(environment=dict(os.environ), directory=str(Path.cwd()), stderr=stderr)
    server = create_server(config.server, attach_signed_in_user(config.server, launch_options))
    await server.start()
    session = Session(wrap_server(server), fence or PassThrough(), send_to_client)
    relay_task = asyncio.create_task(session.relay())
    advice = "Check that its URL is an MCP endpoint"
    if config.server.command:  # its arguments may hold secrets
        advice = f"Run its command ({config.server.command[0]} ...) by hand, and check that it serves MCP on stdio"
    try:
        async with timeout(_STARTUP_TIMEOUT_S):
            await initialize_session(session)
        yield session
    except ServerGoneError:
        raise EpochfenceError(f"the server disconnected without responding. {advice}") from None
    except TimeoutError:
        raise EpochfenceError(f"the server did not answer within {_STARTUP_TIMEOUT_S:.0f} s. {advice}") from None
    finally:
        await session.close()
        relay_task.cancel()


async def fetch_tools(session: Session, path: Path) -> dict[str, ListedTool]:
    """List the server's tools by name, with the observations from `serve --observe`."""
    await session.list_tools()
    observed = load_observations(get_daemon_files(path).observed_calls)
    return {name: replace(tool, observed=observed.get(name, NO_OBSERVATIONS)) for name, tool in session.tools.items()}


class ToolAssessment(NamedTuple):
    """The result of checking one tool. `--apply` adds `new_keys` and `comment_lines` to its table."""

    tool: ListedTool
    existing_table: ToolConfig | None
    guess: UndoGuess | None
    warnings: list[str]
    new_keys: ToolTable
    comment_lines: list[str]
    is_fenced_by_default: bool = False  # it has no table, and is fenced by `other_tools = "finish"`

    @property
    def new_lines(self) -> list[str]:
        return [*format_toml_lines(self.new_keys), *self.comment_lines]

    @property
    def adds_undo(self) -> bool:
        return ToolConfig(**self.new_keys).has_undo

    @property
    def extends_table(self) -> bool:
        return self.existing_table is not None and bool(self.new_keys or self.comment_lines)

    @property
    def is_read_by_name(self) -> bool:
        return self.tool.is_read_by_name and self.existing_table is None

    @property
    def undo_summary(self) -> str:
        """The report's text on how a call that times out is undone, such as "by delete_issue, from its answer"."""
        if not self.tool.has_effect and self.existing_table is None:
            return "only reads"
        for table in (self.existing_table, ToolConfig(**self.new_keys)):
            if table is not None and table.has_undo:
                return _describe_undo(self.tool.name, table)
        finishes = self.existing_table is None or self.existing_table.in_doubt == "finish"
        on_timeout = "a call is finished" if finishes else "a person is asked"
        if self.guess is None:
            return f"no undo: {on_timeout}"
        if self.guess.arguments is None:  # they depend on a result whose shape is unknown
            return f"perhaps by {self.guess.tool}, with values from its answer"
        restores_old_value = uses_root(self.guess.arguments, "before")
        method = "written back" if restores_old_value else f"by {self.guess.tool}"
        return f"{on_timeout}; perhaps {method}, if a probe shows it"

    def as_json(self) -> dict[str, Any]:
        return {
            "tool": self.tool.name,
            "has_effect": self.tool.has_effect,
            "read_by_name": self.is_read_by_name,
            "fenced": self.existing_table is not None,
            "undone": self.undo_summary,
            "draft": None if self.guess is None else {**self.guess._asdict(), "active": self.adds_undo},
            "warnings": self.warnings,
        }


def _describe_undo(name: str, table: ToolConfig) -> str:
    undo = table.undo or table.undo_new  # the latter applies only if the call created its object
    if config_mistakes.is_write_back(name, undo, table.undo_arguments):
        return "written back"  # the same tool is called again with the old value
    source = "answer" if uses_root(table.templates, "result") else "arguments"
    return f"by {undo}, from its {source}"


async def assess_tools(path: Path, config_text: str = "") -> list[ToolAssessment]:
    """Start the server, and assess every tool that it lists or the config names.

    Pass `config_text` if the file does not exist yet.
    """
    config_text = config_text or read_file(path)
    config = parse_config(config_text, path)
    _print_hints(str(path), find_suspect_values(config, Path(os.path.realpath(path)).parent))
    async with open_session(config) as session:
        tools = await fetch_tools(session, path)
    for name, table in config.tools.items():
        location = f"{path} [tools.{name}]:"
        if name in tools:
            _print_hints(location, suspect_arguments.find_suspect_names(table, tools[name]))
        _print_hints(location, suspect_arguments.find_suspect_helper_tools(name, table, tools))
        if table.has_undo and drafts.has_finish_line(config_text, name):
            _print_hints(location, [_LEFTOVER_FINISH_HINT])
    missing = [ListedTool(name) for name in config.tools if name not in tools]
    assessments = [_assess_tool(path, config_text, config, tool, tools) for tool in (*tools.values(), *missing)]
    return _add_resources(assessments)


def _print_hints(location: str, hints: Iterable[str]) -> None:
    """Hints do not fail the check, since what looks suspect may be intended."""
    for hint in hints:
        print(printable(f"epochfence: {location} {hint}"), file=sys.stderr)


def _add_resources(assessments: list[ToolAssessment]) -> list[ToolAssessment]:
    """Suggest a `resource` for each new table and new undo, and for other tools that change the same objects."""
    undo_resources_by_tool = {
        assessment.tool.name: resource_guessing.guess_undo_resources(assessment.tool, assessment.guess)
        for assessment in assessments
        if assessment.guess and assessment.new_keys  # so far, only a proven guess has added keys
    }
    all_undo_resources = [resource for resources in undo_resources_by_tool.values() for resource in resources]
    tables = [assessment.existing_table for assessment in assessments if assessment.existing_table is not None]
    # `resource` is a list (`["$.arguments.path"]`) or is grouped by kind (`{ file = "$.arguments.path" }`). Resources
    # in different forms never match, so follow the form that the config already uses.
    should_group_by_kind = not any(table.resource and isinstance(table.resource, list) for table in tables)

    def add_resource(assessment: ToolAssessment) -> ToolAssessment:
        tool = assessment.tool
        if not tool.has_effect or (assessment.existing_table is not None and assessment.existing_table.resource):
            return assessment
        resources = undo_resources_by_tool.get(tool.name, []).copy()
        resources += resource_guessing.find_shared_resources(tool, all_undo_resources)
        if assessment.existing_table is None:
            resources += resource_guessing.find_identifier_paths(tool)
        resources = list(dict.fromkeys(resources))
        if not resources:
            return assessment
        setting = resource_guessing.group_by_kind(tool, resources) if should_group_by_kind else resources
        return assessment._replace(new_keys={"resource": setting} | assessment.new_keys)

    return [add_resource(assessment) for assessment in assessments]


def _assess_tool(
    path: Path, config_text: str, config: Config, tool: ListedTool, tools: Mapping[str, ListedTool]
) -> ToolAssessment:
    table = config.tools.get(tool.name)
    guess = guess_undo(tool, tools) if tool.name in tools and _needs_undo(tool, table) else None
    # The TOML keys that configure the guessed undo, once `mcp probe` has proven it.
    proven_keys = None if guess is None else proofs.load_proven_keys(path, config.server, tool.name, guess)
    warnings = [] if table is None else _find_warnings(tool, table, tools)
    new_keys: ToolTable = {}
    comment: list[str] = []
    if proven_keys:  # activate the undo, without overwriting the user's own keys
        user_keys: set[str] = set() if table is None else table.model_fields_set
        new_keys = {key: value for key, value in proven_keys.items() if key not in user_keys}
    elif table is None:
        comment = drafts.format_guess_comment(path, tool, guess)
    elif proven_keys is None and not drafts.has_generated_comment(config_text, tool.name):
        guess = None  # users opt out of unproven guesses by deleting the generated comment
    elif guess is not None:
        lines = drafts.format_guess_comment(path, tool, guess)
        comment = [] if lines[-1] in config_text else lines
    is_fenced_by_default = table is None and config.server.other_tools == "finish" and not tool.is_safe_to_call
    return ToolAssessment(tool, table, guess, warnings, new_keys, comment, is_fenced_by_default)


def _needs_undo(tool: ListedTool, table: ToolConfig | None) -> bool:
    has_undo_settings = table is not None and (table.has_undo or table.before)  # `before` reads the old value
    return tool.has_effect and not has_undo_settings


def _find_warnings(tool: ListedTool, table: ToolConfig, tools: Mapping[str, ListedTool]) -> list[str]:
    mismatches = config_mistakes.find_server_mismatches(tool.name, table, tools)
    # Risks are judged from the table's paths, so they would mislead while one of those is malformed.
    mistakes = list(config_mistakes.find_static_mistakes(table))
    return [*mismatches, *(mistakes or config_mistakes.find_risks(tool, table))]


def format_new_tables(assessments: list[ToolAssessment]) -> str:
    """Return TOML for the unconfigured tools that have an effect, or "" if there are none."""
    tables = []
    for assessment in assessments:
        if assessment.existing_table is None and assessment.tool.has_effect:
            first_lines = [] if assessment.adds_undo else [drafts.FINISH_LINE]
            tables.append(_format_table(assessment, first_lines + drafts.format_timeout_lines(assessment.tool)))
    return "".join(tables)


def format_table_additions(assessments: list[ToolAssessment]) -> str:
    return "".join(_format_table(assessment, []) for assessment in assessments if assessment.extends_table)


def _format_table(assessment: ToolAssessment, first_lines: list[str]) -> str:
    return "\n".join(["", drafts.format_header(assessment.tool.name), *first_lines, *assessment.new_lines, ""])


def apply_draft(path: Path, server_toml: str, assessments: list[ToolAssessment]) -> None:
    """Write new tables and new keys into the config. Raises UsageError.

    `server_toml` is the `[server]` table if there is no file yet, and otherwise empty.
    """
    text = server_toml or read_file(path)
    for assessment in assessments:
        if assessment.extends_table:
            name, lines = assessment.tool.name, assessment.new_lines
            has_undo = assessment.adds_undo
            keep_comment = not assessment.comment_lines and not has_undo
            text = drafts.insert_into_table(text, name, lines, keep_comment=keep_comment, has_undo=has_undo)
    new_tables = format_new_tables(assessments)
    if server_toml or new_tables or any(assessment.extends_table for assessment in assessments):
        drafts.write_config(path, text + new_tables)


def require_same_server(path: Path, server_toml: str) -> None:
    """Raise UsageError if `server_toml` is non-empty and names a different server than the file at `path`."""
    if not server_toml:
        return
    server = read_config(path).server
    requested = parse_config(server_toml, path).server
    if (server.command, server.url) != (requested.command, requested.url):
        raise UsageError(
            f"{path} exists and names another server. Words after the file are a server's command, not tool names: "
            "leave them out to check all tools. For another server, edit [server] or use a new file name"
        )
