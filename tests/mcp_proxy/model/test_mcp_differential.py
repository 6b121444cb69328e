"""Seeded calls, cancellations and slow answers go to a server twice: through the proxy without a config, and directly.

Each answer and the final state must be equal, apart from the proxy's notes and the duplicates that it has prevented.
The direct run leaves out these duplicates. It also leaves out the timeouts and the dropped connections, whose calls the
proxy lets run on. Two windows share the server's state. tests/mcp_proxy/system/test_mcp_windows.py adds real processes
and kills.
"""

import asyncio
import random
from dataclasses import dataclass

import pytest

from epochfence.mcp_proxy.fence import recipients
from epochfence.mcp_proxy.transport.client_presence import build_stream_notification
from epochfence.mcp_proxy.transport.messages import to_line
from epochfence.mcp_proxy.transport.session import PassThrough
from epochfence.testing import MemoryCluster, run
from tests.support.mcp_peers.in_virtual_time import held
from tests.support.mcp_peers.journal_server import HABITS, NO_CONFIG, TIMEOUT, ImpatientClient, JournalServer

CALLS = 25
READING_S = 0.95
"""Not a whole second, at which calls begin."""
DROPPED = "no cancellation: the connection is dropped"


@dataclass(eq=False)
class Planned:
    """A call at `at_s`. With `reason`, its client gives up 0.3 s later. `retries`: the call that this one repeats."""

    at_s: float
    tool: str
    arguments: dict
    reason: str | None = None
    retries: "Planned | None" = None
    window: int = 0


def plan(rng):
    """Calls begin at whole seconds, some in one burst. Slow ones end between these, each at its own time."""
    calls, at_s = [], 0
    for number in range(CALLS):
        at_s += rng.choice([0, 1, 1, 3])
        window = at_s % 2
        after_s = rng.choice([0, 0, 1, 4, 9, 45])
        arguments = {"value": f"v{number}.", "after_s": after_s and after_s + 0.5 + number / 100}
        call = Planned(at_s, rng.choice(["add", "add", "add", "fail", "entries"]), arguments, window=window)
        calls.append(call)
        if after_s and rng.random() < 0.5:
            call.reason = rng.choice([TIMEOUT, DROPPED, "stopped"]) if after_s < 10 else "stopped"
            if call.tool == "add" and call.reason != "stopped" and rng.random() < 0.7:
                calls.append(Planned(at_s + rng.choice([2, 2, 12]), "add", arguments, retries=call, window=window))
        elif after_s and call.tool == "add" and rng.random() < 0.5:  # a retry at once, without a cancellation
            calls.append(Planned(at_s, "add", arguments, retries=call, window=window))
    return sorted(calls, key=lambda call: call.at_s)


def has_write_between(retry, calls, duplicates):
    between = calls[calls.index(retry.retries) + 1 : calls.index(retry)]
    return any(call.window == retry.window and call.tool != "entries" and call not in duplicates for call in between)


class ReadingClient(ImpatientClient):
    """Its model reads the notes when no call has been open for `READING_S`."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.open, self.idle_since_s, self.read_notes = set(), 0, ""

    async def begin(self, tool, **arguments):
        if not self.open and asyncio.get_running_loop().time() - self.idle_since_s > READING_S:
            self.read_notes = " ".join(part for parts in answers_of(self).values() for part in parts[1:])
        self.open.add(len(self._answers))
        number = await super().begin(tool, **arguments)
        self._answers[number].add_done_callback(lambda _: self._end(number))
        return number

    async def cancel(self, number, reason):
        self._end(number)
        await super().cancel(number, reason)

    def _end(self, number):
        if number in self.open:
            self.open.remove(number)
            self.idle_since_s = asyncio.get_running_loop().time()


async def play(clients, calls, *, sends_timeouts):
    """Returns each call's answer in parts, or None, and the notes that the model had read when each call was sent."""
    loop = asyncio.get_running_loop()
    began_s, numbers, notes_before = loop.time(), {}, {}
    events = [(call.at_s, call, False) for call in calls] + [
        (call.at_s + 0.3, call, True) for call in calls if call.reason
    ]
    for at_s, call, is_cancellation in sorted(events, key=lambda event: event[0]):
        client = clients[call.window]
        if began_s + at_s > loop.time() + 0.001:
            await asyncio.sleep(began_s + at_s - loop.time())
        if not is_cancellation:
            numbers[call] = await client.begin(call.tool, **call.arguments)
            notes_before[call] = client.read_notes
        elif sends_timeouts and call.reason == DROPPED:
            await client.session.handle_client_line(to_line(build_stream_notification(numbers[call], is_open=False)))
        elif sends_timeouts or call.reason == "stopped":
            await client.cancel(numbers[call], call.reason)
    await asyncio.sleep(120)
    answers = [answers_of(client) for client in clients]
    return {call: answers[call.window].get(number) for call, number in numbers.items()}, notes_before


def answers_of(client):
    results = {said["id"]: said["result"] for said in client.told if "result" in said}
    return {
        number: [
            (result["content"][0]["text"], result.get("isError")),
            *(part["text"] for part in result["content"][1:]),
        ]
        for number, result in results.items()
    }


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(20))
def test_the_proxy_changes_nothing_but_duplicates(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(recipients, "TURN_WINDOW_S", READING_S)
    calls, habit = plan(random.Random(seed)), HABITS[seed % len(HABITS)]

    async def both():
        journal = []
        servers = [JournalServer(journal, habit) for _ in range(2)]
        async with held(tmp_path, NO_CONFIG, MemoryCluster(), None) as fence:
            clients = [ReadingClient(fence, server) for server in servers]
            proxied, notes_before = await play(clients, calls, sends_timeouts=True)
            last_notes = [part for client in clients * 3 for part in (await client.read("entries"))[1:]]
            for server in servers:
                server.end()
        duplicates = [call for call in calls if call.retries and call.arguments["value"] not in notes_before[call]]
        direct_journal = []
        clients = [ReadingClient(PassThrough(), JournalServer(direct_journal, habit)) for _ in range(2)]
        direct, _ = await play(clients, [call for call in calls if call not in duplicates], sends_timeouts=False)

        assert journal == direct_journal
        for call in calls:
            if call in duplicates and (call.at_s == call.retries.at_s or has_write_between(call, calls, duplicates)):
                words, is_error = proxied[call][0]
                assert is_error
                assert f"answer was: {direct[call.retries][0][0]}\n" in words or "has not answered yet" in words
            elif call.reason is None:
                assert proxied[call][0] == direct[call.retries if call in duplicates else call][0], call
        notes = [*last_notes, *(part for parts in proxied.values() if parts for part in parts[1:])]
        for call in calls:
            if call.tool == "add" and call.reason and call.arguments["value"] in journal:
                is_repeated = any(duplicate.retries is call for duplicate in duplicates)
                assert is_repeated or any(call.arguments["value"] in note for note in notes), "an effect is untold"

    run(both())
