"""`epochfence mcp check`: compares a server's tools with the config, and drafts the missing `[tools.NAME]` tables.

`assess_tools` lists the tools without calling any. It validates existing tables, and guesses undos and resources (lock
keys) from names and schemas. `apply_draft` writes the results. A guessed undo is written only as a comment until `mcp
probe` has proven it.
"""

import asyncio
import os
import shlex
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring import config_mistakes, drafts, proofs
from epochfence.mcp_proxy.authoring.drafts import Table
from epochfence.mcp_proxy.authoring.observed import seen_in
from epochfence.mcp_proxy.authoring.resource_guessing import by_kind, named_things, resource_of, shared_resource
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess, undo_of
from epochfence.mcp_proxy.config import Config, ToolConfig, config_of, read_config
from epochfence.mcp_proxy.json_paths import uses
from epochfence.mcp_proxy.state_directory import place_of
from epochfence.mcp_proxy.transport.messages import RealServer
from epochfence.mcp_proxy.transport.servers import Greeting, server_of, with_user
from epochfence.mcp_proxy.transport.session import PassThrough, ServerGoneError, Session, SessionFence
from epochfence.mcp_proxy.transport.tool_hints import NOTHING_SEEN, ListedTool
from epochfence.system.asyncio_compat import timeout
from epochfence.text.input import read_file
from epochfence.text.toml_text import key_lines

_ANSWER_S = 60.0
"""`npx` may have to install the server first."""


@asynccontextmanager
async def greeted(
    config: Config,
    wrap_server: Callable[[RealServer], RealServer] = lambda server: server,
    fence: SessionFence | None = None,
    to_client: Callable[[bytes], Awaitable[None]] | None = None,
) -> AsyncIterator[Session]:
    """Start the configured server, and yield an initialized session.

    `wrap_server` can intercept the traffic. Without a `fence`, all calls pass through. Raises EpochfenceError if the
    server exits or does not respond.
    """
    errors = os.fdopen(os.dup(sys.stderr.fileno()), "wb", buffering=0)  # npx writes its errors there
    greeting = with_user(config.server, Greeting(dict(os.environ), str(Path.cwd()), errors))
    server = server_of(config.server, greeting)
    await server.start()
    session = Session(wrap_server(server), fence or PassThrough(), to_client)
    relaying = asyncio.create_task(session.relay())
    try:
        async with timeout(_ANSWER_S):
            await session.greet(None)
        yield session
    except ServerGoneError:
        command = shlex.join(config.server.command or [config.server.url or ""])
        raise EpochfenceError(f"the server has ended without an answer: {command}") from None
    except TimeoutError:
        raise EpochfenceError(f"the server did not answer within {_ANSWER_S:.0f} s") from None
    finally:
        await session.close()
        relaying.cancel()


async def described(session: Session, path: Path) -> dict[str, ListedTool]:
    """List the server's tools by name, with the observations from `serve --observe`."""
    await session.list_tools()
    observed = seen_in(place_of(path).observed)
    return {name: replace(tool, seen=observed.get(name, NOTHING_SEEN)) for name, tool in session.tools.items()}


class ToolAssessment(NamedTuple):
    """The result of checking one tool.

    - `config`: its existing table, if any.
    - `guess`: a possible undo.
    - `new_keys`: the keys that `--apply` adds to its table.
    - `comment_lines`: the comment that `--apply` writes if there is no proven undo.
    """

    tool: ListedTool
    fenced: ToolConfig | None
    drafted: UndoGuess | None
    warnings: list[str]
    active: Table
    comment: list[str]

    @property
    def undone(self) -> str:
        if not self.tool.has_effect and self.fenced is None:
            return "only reads"
        for table in (self.fenced, ToolConfig(**self.active)):
            if table is not None and table.has_undo:
                return _how_it_is_undone(self.tool.name, table)
        is_finished = self.fenced is None or self.fenced.in_doubt == "finish"
        instead = "a call is finished" if is_finished else "a person is asked"
        if self.drafted is None:
            return f"no undo: {instead}"
        if self.drafted.arguments is None:
            return f"perhaps by {self.drafted.tool}, with values from its answer"
        how = "written back" if uses(self.drafted.arguments, "before") else f"by {self.drafted.tool}"
        return f"{instead}; perhaps {how}, if a probe shows it"

    def as_json(self) -> dict[str, Any]:
        is_active = ToolConfig(**self.active).has_undo
        return {
            "tool": self.tool.name,
            "has_effect": self.tool.has_effect,
            "fenced": self.fenced is not None,
            "undone": self.undone,
            "draft": None if self.drafted is None else {**self.drafted._asdict(), "active": is_active},
            "warnings": self.warnings,
        }


def _how_it_is_undone(name: str, table: ToolConfig) -> str:
    undo = table.undo or table.undo_new
    if config_mistakes.is_write_back(name, undo, table.undo_arguments):
        return "written back"
    if uses(table.templates, "result"):
        return f"by {undo}, from its answer"
    return f"by {undo}, from its arguments"


async def examine(path: Path, text: str = "") -> list[ToolAssessment]:
    """Start the server, and assess every tool that it lists or the config names.

    Pass `config_text` if the file does not exist yet.
    """
    text = text or read_file(path)
    config = config_of(text, path)
    async with greeted(config) as session:
        tools = await described(session, path)
    missing = [ListedTool(name) for name in config.tools if name not in tools]
    return _with_resources([_finding(path, text, config, tool, tools) for tool in (*tools.values(), *missing)])


def _with_resources(findings: list[ToolAssessment]) -> list[ToolAssessment]:
    """Suggest a `resource` for each new table and new undo, and for other tools that change the same objects."""
    undo_resources = {
        finding.tool.name: resource_of(finding.tool, finding.drafted)
        for finding in findings
        if finding.active and finding.drafted
    }
    protected = [name for names in undo_resources.values() for name in names]
    tables = [finding.fenced for finding in findings if finding.fenced is not None]
    # A resource with a kind (`{ file = ... }`) never conflicts with one without, so follow the config's existing style.
    uses_kinds = not any(table.resource and isinstance(table.resource, list) for table in tables)

    def with_resource(finding: ToolAssessment) -> ToolAssessment:
        tool = finding.tool
        if not tool.has_effect or (finding.fenced is not None and finding.fenced.resource):
            return finding
        names = undo_resources.get(tool.name, []) + shared_resource(tool, protected)
        if finding.fenced is None:
            names += named_things(tool)
        names = list(dict.fromkeys(names))
        if not names:
            return finding
        resource = by_kind(tool, names) if uses_kinds else names
        return finding._replace(active={"resource": resource} | finding.active)

    return [with_resource(finding) for finding in findings]


def _finding(
    path: Path, text: str, config: Config, tool: ListedTool, tools: Mapping[str, ListedTool]
) -> ToolAssessment:
    """Validate a tool's table, and guess an undo if it has none."""
    table = config.tools.get(tool.name)
    guess = None
    proven = None
    if tool.has_effect and tool.name in tools and (table is None or not (table.has_undo or table.before)):
        guess = undo_of(tool, tools)
    if guess is not None:
        proven = proofs.proof_of(path, config.server, tool.name, guess)
    if proven is None and table is not None and not drafts.is_untouched(text, tool.name):
        guess = None  # a user has removed the suggestion
    comment = [] if proven else drafts.comment_lines(path, tool, guess)
    if table is None:
        return ToolAssessment(tool, None, guess, [], proven or {}, comment)
    warnings = [
        *config_mistakes.with_the_server(tool.name, table, tools),
        *config_mistakes.in_itself(table),
        *config_mistakes.risks(tool, table),
    ]
    active = {key: value for key, value in (proven or {}).items() if key not in table.model_fields_set}
    if guess is None or (comment and comment[-1] in text):
        comment = []
    return ToolAssessment(tool, table, guess, warnings, active, comment)


def draft(findings: list[ToolAssessment]) -> str:
    """Return TOML for the unconfigured tools that have an effect, or "" if there are none."""
    tables = []
    for finding in findings:
        if finding.fenced is None and finding.tool.has_effect:
            first_lines = [] if ToolConfig(**finding.active).has_undo else [drafts.FINISH]
            tables.append(_table(finding, first_lines + drafts.deadline_lines(finding.tool)))
    return "".join(tables)


def completions(findings: list[ToolAssessment]) -> str:
    """Return the lines to add to existing tables, each under its table header."""
    return "".join(_table(finding, []) for finding in _completed(findings))


def _completed(findings: list[ToolAssessment]) -> list[ToolAssessment]:
    return [finding for finding in findings if finding.fenced is not None and (finding.active or finding.comment)]


def _table(finding: ToolAssessment, first_lines: list[str]) -> str:
    return "\n".join(
        ["", drafts.header(finding.tool.name), *first_lines, *key_lines(finding.active), *finding.comment, ""]
    )


def apply_draft(path: Path, new_config: str, findings: list[ToolAssessment]) -> None:
    """Write new tables and new keys into the config. Raises UsageError.

    `new_config` is the `[server]` table if there is no file yet, and otherwise empty.
    """
    text = new_config or read_file(path)
    for finding in _completed(findings):
        has_undo = ToolConfig(**finding.active).has_undo
        keep_comment = not finding.comment and not has_undo
        lines = [*key_lines(finding.active), *finding.comment]
        text = drafts.with_lines(text, finding.tool.name, lines, keep_comment=keep_comment, has_undo=has_undo)
    if new_config or completions(findings) or draft(findings):
        drafts.write_config(path, text + draft(findings))


def require_its_server(path: Path, new_config: str) -> None:
    """Raise UsageError if `new_config` is non-empty and names a different server than the file at `path`."""
    if not new_config:
        return
    server = read_config(path).server
    given = config_of(new_config, path).server
    if (server.command, server.url) != (given.command, given.url):
        address = shlex.join(server.command or [server.url or ""])
        raise UsageError(
            f"{path} exists and names another server: {address}. Change it there, or leave the command out"
        )
