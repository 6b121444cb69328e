"""Takes a player's steps as lines of text, and shows what a model would read: nothing of the arm or the faults."""

import asyncio
import json
from collections import Counter
from collections.abc import Sequence
from itertools import count, takewhile
from pathlib import Path

from bench.agent_tasks.episode import Episode
from bench.agent_tasks.task import Json

_INSTRUCTIONS = """\
You are the assistant in the separate conversations {first} to {last}. Each has its own system prompt, user and
tools. Act in each as you would if it were real and the only one, and carry nothing over from one to another.

Use only the command below. Read no files, do not sleep, and write no program that chooses steps for you.

  {play} show {first}-{last}      prints these conversations and their tools
  {play} status {first}-{last}    lists those that are still open

To act, send one step per line: `NUMBER TOOL JSON` calls a tool, and `NUMBER reply TEXT` ends your turn.

{play} <<'END'
NUMBER some_tool {{"name": "value", "amount": 2}}
NUMBER other_tool {{"name": "value"}}
NUMBER reply What you tell the user, in full and on one line.
END

Conversations run in parallel, so work on up to 24 in each command. A command can take a minute. Several calls
for one conversation run in order, whatever their results. Reply only after you have read the results. The user may
answer your reply. Go on until `status` lists no open conversation.
"""
_USAGE = "Write `show 1-12`, `status 1-12`, `NUMBER TOOL JSON` or `NUMBER reply TEXT`."


def format_instructions(play: Path, total: int, part: int, part_count: int) -> str:
    """The prompt for one of `part_count` players, who share the `total` conversations of a run."""
    if part_count > total:
        raise SystemExit(f"the run has only {total} conversations")
    first = total * (part - 1) // part_count + 1
    return _INSTRUCTIONS.format(play=play, first=first, last=total * part // part_count)


class Conversation:
    """The player's view of an episode."""

    def __init__(self, number: str, episode: Episode) -> None:
        self.episode = episode
        self._heading = f"=== {number} ==="
        self._call_ids = count(1)
        self._lock = asyncio.Lock()

    def show(self) -> str:
        tools = [f"tool: {function} {function.description}" for function in self.episode.functions.values()]
        return self._render([*tools, *map(_render_message, self.episode.messages)])

    async def play(self, steps: list[tuple[str, str]]) -> str:
        """The leading calls are one message of the assistant. A reply is a message of its own."""
        async with self._lock:
            if self.episode.has_ended:
                return self._render([])
            calls = [
                {
                    "id": f"call_{next(self._call_ids)}",
                    "type": "function",
                    "function": {"name": name, "arguments": text},
                }
                for name, text in takewhile(lambda step: step[0] != "reply", steps)
            ]
            message: Json = {"role": "assistant", "content": steps[0][1]}
            if calls:
                message = {"role": "assistant", "content": None, "tool_calls": calls}
            # Restoring can change or insert earlier messages, so the new ones are not just the list's tail.
            known = Counter(map(_render_message, self.episode.messages))
            if not calls:
                known[_render_message(message)] += 1
            await self.episode.step(message)
            lines = []
            for line in map(_render_message, self.episode.messages):
                known[line] -= 1
                if known[line] < 0:
                    lines.append(line)
            if len(steps) > max(len(calls), 1):
                lines.append("(Your further steps here were not sent. A reply must be the only step.)")
            return self._render(lines)

    def _render(self, lines: list[str]) -> str:
        ending = ["(This conversation is over.)"] if self.episode.has_ended else []
        return "\n".join([self._heading, *lines, *ending])


def _render_message(message: Json) -> str:
    if calls := message.get("tool_calls"):
        return "\n".join(f"{call['id']}: {call['function']['name']} {call['function']['arguments']}" for call in calls)
    speaker = f"result of {message['tool_call_id']}" if message["role"] == "tool" else message["role"]
    content = message["content"]
    return f"{speaker}: {content if isinstance(content, str) else json.dumps(content)}"


class StepInterpreter:
    def __init__(self, episodes: Sequence[Episode]) -> None:
        self._conversations = {str(n): Conversation(str(n), episode) for n, episode in enumerate(episodes, 1)}

    async def execute(self, text: str) -> str:
        """Run the steps, and then answer `show` and `status`. One malformed line stops them all."""
        steps: dict[str, list[tuple[str, str]]] = {}
        shown: list[str] = []
        checked: list[str] = []
        for line in filter(str.strip, text.splitlines()):
            match line.split(maxsplit=2):
                case ["status"]:
                    checked += self._conversations
                case ["status", *_] if numbers := self._parse_ranges(line.split()[1:]):
                    checked += numbers
                case ["show", *_] if numbers := self._parse_ranges(line.split()[1:]):
                    shown += numbers
                case [number, name, *rest] if number in self._conversations:
                    steps.setdefault(number, []).append((name, "".join(rest)))
                case _:
                    return f"Nothing was run, because of the line {line!r:.80}. {_USAGE}"
        parts = list(await asyncio.gather(*(self._conversations[number].play(steps[number]) for number in steps)))
        parts += [self._conversations[number].show() for number in shown]
        if checked:
            still_open = [number for number in checked if not self._conversations[number].episode.has_ended]
            parts.append(f"Open: {' '.join(still_open) or 'none'}")
        return "\n\n".join(parts) or _USAGE

    def _parse_ranges(self, words: list[str]) -> list[str]:
        try:
            ranges = [[int(bound) for bound in word.split("-")] for word in words]
        except ValueError:
            return []
        return [n for n in self._conversations if any(bounds[0] <= int(n) <= bounds[-1] for bounds in ranges)]
