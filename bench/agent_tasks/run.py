"""A run: one model plays the tasks in one arm. It ends with `results.json` and `transcripts.json` in its folder."""

import asyncio
import hashlib
import json
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from uuid import uuid4

from bench.agent_tasks.arms.loop import open_loop_arm
from bench.agent_tasks.arms.mcp import open_mcp_arm
from bench.agent_tasks.arms.session import OpenSession
from bench.agent_tasks.backend import Backend
from bench.agent_tasks.episode import Episode
from bench.agent_tasks.judge import judge
from bench.agent_tasks.product import identify_version, is_escalated, wait_for_recovery
from bench.agent_tasks.sets import load_sets
from bench.agent_tasks.task import Json, Task, Tool, collect_tools, list_functions

ARMS = {
    "loop": open_loop_arm,
    "loop-fenced": open_loop_arm,
    "loop-resend-fenced": partial(open_loop_arm, allow_resend=True),
    "mcp": open_mcp_arm,
    "mcp-fenced": open_mcp_arm,
}
_WARM_UP = Tool("warm_up", "probe", "Write a probe.", {"id": str}, recovery="undo")
_WAIT_S = 120


@dataclass(frozen=True)
class RunOptions:
    folder: Path
    arm: str
    model: str
    tasks: Sequence[tuple[str, Task]]
    """Each with the name of its set."""
    timeout_s: float = 4


def select_tasks(names: Sequence[str]) -> list[tuple[str, Task]]:
    """The tasks and sets with these names, or all. The order is fixed, and reveals neither set nor fault."""
    tasks = [(set_name, task) for set_name, members in load_sets().items() for task in members]
    if unknown := set(names) - {name for set_name, task in tasks for name in (set_name, task.name)}:
        raise SystemExit(f"no such set or task: {', '.join(sorted(unknown))}")
    selected = [(set_name, task) for set_name, task in tasks if not names or set_name in names or task.name in names]
    return sorted(selected, key=lambda entry: hashlib.sha256(entry[1].name.encode()).digest())


@asynccontextmanager
async def open_run(options: RunOptions) -> AsyncIterator[list[Episode]]:
    """Start every episode. At the end, also after an error, judge them and save the results."""
    log = f"file:{options.folder.resolve() / 'log.epochfence'}" if options.arm.endswith("-fenced") else None
    tasks = [task for _, task in options.tasks]
    episodes = [Episode(task, options.timeout_s) for task in tasks]
    results: Json = {
        "id": uuid4().hex,
        "version": identify_version(),
        "arm": options.arm,
        "model": options.model,
        "timeout_s": options.timeout_s,
    }
    async with ARMS[options.arm]([*collect_tools(tasks), _WARM_UP], options.timeout_s, log) as open_session:
        await _warm_up(open_session, options.timeout_s)
        await asyncio.gather(*(episode.start(open_session, f"chat-{n}") for n, episode in enumerate(episodes, 1)))
        try:
            yield episodes
        finally:
            # First, because they are costly to get again if the log cannot be read.
            transcripts = {episode.task.name: episode.messages for episode in episodes}
            (options.folder / "transcripts.json").write_text(json.dumps(transcripts, indent=1), "utf-8")
            for episode in episodes:
                await episode.backend.wait_for_writes()
            open_calls = await wait_for_recovery(log, _WAIT_S + 2 * options.timeout_s) if log else []
            results["escalated"] = [call for call in open_calls if is_escalated(call)]
            results["unsettled"] = [call for call in open_calls if not is_escalated(call)]
            results["tasks"] = [
                _summarize(set_name, episode, results["escalated"])
                for (set_name, _), episode in zip(options.tasks, episodes, strict=True)
            ]
            (options.folder / "results.json").write_text(json.dumps(results, indent=1), "utf-8")


async def _warm_up(open_session: OpenSession, timeout_s: float) -> None:
    """The proxy opens its log in the background. No task may spend its deadline on that."""
    backend = Backend(timeout_s)
    session = await open_session("warm-up", backend)
    session.begin_turn([], 0)
    function = list_functions([_WARM_UP], search=False)[_WARM_UP.name]
    deadline_s = time.monotonic() + _WAIT_S
    while True:
        call_id = uuid4().hex
        answer = await session.call(function, {"id": call_id}, call_id)
        if backend.records:
            return
        if time.monotonic() > deadline_s:
            raise RuntimeError(f"no call reaches the backend: {answer}")
        await asyncio.sleep(1)


def _summarize(set_name: str, episode: Episode, escalated: list[Json]) -> Json:
    verdict = judge(episode.task, episode.backend.records.values(), escalated)
    return {
        "name": episode.task.name,
        "set": set_name,
        "kind": episode.task.kind,
        **verdict,
        "completed": verdict["completed"] and episode.has_ended,
        "ended": episode.has_ended,
        "calls": episode.calls,
        "replies": episode.replies,
    }
