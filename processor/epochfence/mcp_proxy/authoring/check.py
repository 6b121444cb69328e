"""`epochfence mcp check`: compares a server's tools with the config, and drafts the missing tables."""

import asyncio
import os
import shlex
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring import drafts, misfits, proofs
from epochfence.mcp_proxy.authoring.drafts import Table
from epochfence.mcp_proxy.authoring.observed import seen_in
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess, named_things, resource_of, shared_resource, undo_of
from epochfence.mcp_proxy.config import Config, ToolConfig, config_of, read_config
from epochfence.mcp_proxy.paths import uses
from epochfence.mcp_proxy.state_directory import place_of
from epochfence.mcp_proxy.transport.messages import Message, RealServer
from epochfence.mcp_proxy.transport.servers import Greeting, server_of, with_user
from epochfence.mcp_proxy.transport.session import FencedCalls, NoFence, ServerGoneError, Session
from epochfence.mcp_proxy.transport.tool_list import NOTHING_SEEN, ListedTool, tool_of
from epochfence.system.asyncio_compat import timeout
from epochfence.text.input import read_file

_ANSWER_S = 60.0
"""Time for the server's first answer. `npx` may have to install the server first."""
_PAGES = 100


@asynccontextmanager
async def greeted(
    config: Config,
    behind: Callable[[RealServer], RealServer] = lambda server: server,
    fenced: FencedCalls | None = None,
    to_client: Callable[[bytes], Awaitable[None]] | None = None,
) -> AsyncIterator[Session]:
    """Start the server of a config, and open a session with it. `behind` may wrap the server."""
    errors = os.fdopen(os.dup(sys.stderr.fileno()), "wb", buffering=0)  # npx writes its errors there
    greeting = with_user(config.server, Greeting(dict(os.environ), str(Path.cwd()), errors))
    server = server_of(config.server, greeting)
    await server.start()
    session = Session(behind(server), fenced or NoFence(), to_client)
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


async def tools_of(session: Session) -> list[Message]:
    """Return every tool that the server lists."""
    tools: list[Message] = []
    params: dict[str, Any] = {}
    for _ in range(_PAGES):
        answer = await session.ask("tools/list", params)
        if "error" in answer.message:
            raise EpochfenceError(f"the server does not list its tools: {answer.message['error'].get('message')}")
        tools += answer.result.get("tools", [])
        if not answer.result.get("nextCursor"):
            break
        params = {"cursor": answer.result["nextCursor"]}
    return tools


async def described(session: Session, path: Path) -> dict[str, ListedTool]:
    """The server's tools by their names, with what `serve --observe` has seen of them."""
    seen = seen_in(place_of(path).observed)
    names = {str(one.get("name")): one for one in await tools_of(session)}
    return {name: tool_of(one, seen.get(name, NOTHING_SEEN)) for name, one in names.items()}


class ToolFinding(NamedTuple):
    """The result for one tool.

    `drafted`: a possible undo, judged by names and schemas. `active`: the keys that `--apply` writes for the tool.
    `comment`: the lines that it writes if there is no active undo.
    """

    tool: ListedTool
    fenced: ToolConfig | None
    drafted: UndoGuess | None
    warnings: list[str]
    active: Table
    comment: list[str]

    @property
    def undone(self) -> str:
        """The undo of the tool, or a possible one, in a few words."""
        if not self.tool.has_effect and self.fenced is None:
            return "only reads"
        fenced = self.fenced if self.fenced is not None and self.fenced.has_undo else ToolConfig(**self.active)
        if fenced.has_undo:
            undo = fenced.undo or fenced.undo_new
            if undo == self.tool.name and uses(fenced.undo_arguments, "before"):
                return "written back"
            return f"by {undo}, from its {'answer' if uses(fenced.templates, 'result') else 'arguments'}"
        if self.drafted is None:
            return "no undo: a person is asked"
        if self.drafted.arguments is None:
            return f"perhaps by {self.drafted.tool}, with values from its answer"
        how = "written back" if uses(self.drafted.arguments, "before") else f"by {self.drafted.tool}"
        return f"a person is asked; perhaps {how}, if a probe shows it"

    def as_json(self) -> dict[str, Any]:
        """The finding as JSON."""
        is_active = ToolConfig(**self.active).has_undo
        return {
            "tool": self.tool.name,
            "has_effect": self.tool.has_effect,
            "fenced": self.fenced is not None,
            "undone": self.undone,
            "draft": None if self.drafted is None else {**self.drafted._asdict(), "active": is_active},
            "warnings": self.warnings,
        }


async def examine(path: Path, text: str = "") -> list[ToolFinding]:
    """Start the server of a config and check its tools. No tool is called. `text`: the config, if there is no file
    yet."""
    text = text or read_file(path)
    config = config_of(text, path)
    async with greeted(config) as session:
        tools = await described(session, path)
    missing = [ListedTool(name) for name in config.tools if name not in tools]
    return _with_resources([_finding(path, text, config, tool, tools) for tool in (*tools.values(), *missing)])


def _with_resources(findings: list[ToolFinding]) -> list[ToolFinding]:
    """Give each new table and each new undo its resources, also to the other tools that change the same things."""
    own = {one.tool.name: resource_of(one.tool, one.drafted) for one in findings if one.active and one.drafted}
    resources = [name for names in own.values() for name in names]

    def completed(one: ToolFinding) -> ToolFinding:
        named = named_things(one.tool) if one.fenced is None else []
        names = list(dict.fromkeys([*own.get(one.tool.name, []), *named, *shared_resource(one.tool, resources)]))
        if not names or not one.tool.has_effect or (one.fenced is not None and one.fenced.resource):
            return one
        return one._replace(active={"resource": names if names[1:] else names[0]} | one.active)

    return [completed(one) for one in findings]


def _finding(path: Path, text: str, config: Config, tool: ListedTool, tools: Mapping[str, ListedTool]) -> ToolFinding:
    fenced = config.tools.get(tool.name)
    is_open = fenced is None or not (fenced.has_undo or fenced.before)
    guess = undo_of(tool, tools) if is_open and tool.has_effect and tool.name in tools else None
    proven = None if guess is None else proofs.proof_of(path, config.server, tool.name, guess)
    if proven is None and fenced is not None and not drafts.is_untouched(text, tool.name):
        guess = None
    active = proven or {}
    comment = [] if active else drafts.comment_lines(path, tool, guess)
    if fenced is None:
        return ToolFinding(tool, None, guess, [], active, comment)
    warnings = [
        *misfits.with_the_server(tool.name, fenced, tools),
        *misfits.in_itself(fenced),
        *misfits.risks(tool, fenced),
    ]
    active = {key: value for key, value in active.items() if key not in fenced.model_fields_set}
    is_news = guess is not None and bool(comment) and comment[-1] not in text
    return ToolFinding(tool, fenced, guess, warnings, active, comment if is_news else [])


# ---- a draft --------------------------------------------------------------------------------------------------------


def draft(findings: list[ToolFinding]) -> str:
    """TOML for the tools that have an effect and are not fenced yet. Empty if there is none."""
    new = [one for one in findings if one.fenced is None and one.tool.has_effect]
    return "".join(_table(one, drafts.deadline_lines(one.tool)) for one in new)


def completions(findings: list[ToolFinding]) -> str:
    """The new lines for the tables of an earlier draft, each under the name of its table."""
    return "".join(_table(one, []) for one in _completed(findings))


def _completed(findings: list[ToolFinding]) -> list[ToolFinding]:
    return [one for one in findings if one.fenced is not None and (one.active or one.comment)]


def _table(one: ToolFinding, first: list[str]) -> str:
    return "\n".join(["", drafts.header(one.tool.name), *first, *drafts.key_lines(one.active), *one.comment, ""])


def apply_draft(path: Path, first: str, findings: list[ToolFinding]) -> None:
    """Write the draft and the completions. `first`: the first lines of a new config. Raises UsageError."""
    text = first or read_file(path)
    for one in _completed(findings):
        is_replaced = bool(one.comment) or ToolConfig(**one.active).has_undo
        lines = [*drafts.key_lines(one.active), *one.comment]
        text = drafts.with_lines(text, one.tool.name, lines, keep_comment=not is_replaced)
    if first or completions(findings) or draft(findings):
        drafts.write_config(path, text + draft(findings))


def require_its_server(path: Path, first: str) -> None:
    """Raise UsageError if a config exists and names another server than these first lines, if there are any."""
    if not first:
        return
    server, given = read_config(path).server, config_of(first, path).server
    if (server.command, server.url) != (given.command, given.url):
        place = shlex.join(server.command or [server.url or ""])
        raise UsageError(f"{path} exists and names another server: {place}. Change it there, or leave the command out")
