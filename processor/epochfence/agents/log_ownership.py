"""Keep two programs that know nothing of each other from acting as one agent on a shared log.

They would get each other's results for equal keys, and run each other's undos. Two kinds of log are shared unasked:

- A Kafka cluster. A fence on it must state its `name`, which may be None.
- The default file in the user's data directory. Each agent's name there belongs to the first project that uses it.

A *project* is the folder of the tools' code. The owner is stored beside the log, as a symbolic link to that folder.
"""

import hashlib
import inspect
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.clients.connections.interface import Connection
from epochfence.errors import UsageError

_PROJECT_MARKERS = ("pyproject.toml", "setup.py", ".git")
_INSTALL_FOLDERS = {"site-packages", "dist-packages"}


def require_name_on_kafka(connection: Connection, name: object) -> None:
    if name is UNSET and getattr(connection, "is_kafka", False):
        raise UsageError(
            "a fence on Kafka needs a name, because unnamed agents on one log get each other's results and undo each "
            'other\'s calls. Write Fence.open(…, name="shop") for a new agent. If the log already has calls of this '
            "agent without a name, write name=None"
        )


def claim_default_log(connection: Connection, log_path: Path, agent_prefix: str, tools: Iterable[FencedTool]) -> None:
    """Make the tools' project the owner of this agent's name, or raise UsageError if another project is."""
    projects = _list_projects(tools)
    if not projects:  # a fence without tools neither makes nor undoes a call
        return
    # With the log's id in its name, the link does not outlive a deleted log.
    digest = hashlib.sha256(f"{connection.decisions_topic_id} {agent_prefix}".encode()).hexdigest()[:16]
    link = log_path.with_name(f"{log_path.name}-owner-{digest}")
    with suppress(FileExistsError):
        link.symlink_to(projects[0])
    if (owner := link.readlink()) not in projects:
        raise UsageError(
            f"the default log belongs to the project in {owner}, and this is {projects[0]}. Give it a log of its own: "
            'Fence.open(…, connection="file:agent.epochfence"). If it is the same project, and has moved, write '
            f'connection="file:{log_path}"'
        )


def _list_projects(tools: Iterable[FencedTool]) -> list[Path]:
    """Return the projects that define the tools. Installed packages count only if there is no other."""
    modules = dict.fromkeys(inspect.unwrap(tool.function).__module__ for tool in tools)
    projects = [_find_project(module) for module in modules]
    return [project for project in projects if _INSTALL_FOLDERS.isdisjoint(project.parts)] or projects


def _find_project(module_name: str) -> Path:
    """Return the nearest folder above the module that has a project's marker, or else the one it is imported from."""
    file = getattr(sys.modules.get(module_name), "__file__", None)
    if file is None:  # a notebook or an interactive session
        folder = Path.cwd().resolve()
    else:
        path = Path(file).resolve()
        depth = module_name.count(".") + (path.stem == "__init__")
        folder = path.parents[min(depth, len(path.parents) - 1)]
    if folder.name in _INSTALL_FOLDERS:
        return folder / module_name.partition(".")[0]
    for parent in (folder, *folder.parents):
        if parent == Path.home():  # a repository of dotfiles is no project
            break
        if any((parent / marker).exists() for marker in _PROJECT_MARKERS):
            return parent
    return folder
