"""Seeded chats with Stop, Edit, Regenerate, resends and kills. The judge reads the backend and the model's requests.

The effects are those that the user has kept, and the fence adds nothing to a healthy turn.
"""

import asyncio
import json
import random
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

from epochfence.agents import fenced, this_call
from tests.support.frameworks.neutral_chats import OpenAIAgents, Said
from tests.support.logs.shop import scene

HISTORIES = ("full", "texts", "window", "provider")
_CRASHES = ("killed in the tool", "killed before the reply", "not stored")


class KilledError(Exception):
    """The process has died while it waited for the model."""


@dataclass
class UserTurn:
    id: int
    request: Said
    wanted: int
    """The number of bookings. All have equal arguments."""
    response: list = field(default_factory=list)


class Application:
    def __init__(self, shop, chat, seed, resends_late):
        self.shop, self.chat = shop, chat
        self.chance = chance = random.Random(seed)
        self.history_kind = HISTORIES[seed % len(HISTORIES)]
        self.resends_late = resends_late
        """Whether another message is answered between a crash and the resend."""
        self.rewrites = chance.random() < 0.5
        self.sends_photos = chance.random() < 0.5
        self.numbers = count(100)
        self.turns = []
        self.bookings = {}
        """uuid -> the id of its turn, and its reference."""
        self.unknown = set()
        """The references that no stored reply has followed."""
        self.has_had_a_fault = False

    async def start(self):
        async def cancel(undo):
            self.bookings.pop(undo.uuid, None)

        @fenced(undo=cancel, timeout=5, settle=1, deferred=True)
        async def book(seat: int) -> str:
            """Book a seat."""
            reference = f"booking {next(self.numbers)}"
            self.bookings[this_call().uuid] = self.present.id, reference
            self.unknown.add(reference)
            self.in_tool.set()
            await asyncio.sleep(1)
            return reference

        self.book = book
        self.fence, self.kill = await self.shop.mortal(book)

    def references(self, *turns):
        ids = [turn.id for turn in turns]
        return {reference for turn, reference in self.bookings.values() if not turns or turn in ids}

    def history(self):
        turns = {"window": self.turns[-1:], "provider": []}.get(self.history_kind, self.turns)
        said = [said for turn in turns for said in (turn.request, *turn.response)]
        return [one for one in said if self.history_kind != "texts" or one.role in ("user", "assistant")]

    def new_turn(self):
        number = next(self.numbers)
        if self.sends_photos:
            request = Said("user", "This one.", f"https://example.com/{number}.png")
        else:
            request = Said("user", "Yes.")
        return UserTurn(number, request, self.chance.choice([0, 1, 1, 2]))

    async def send(self, turn, fate):
        """One try. The model books until the answers after the user's message suffice."""
        self.present, self.in_tool, turn.response = turn, asyncio.Event(), []
        text = f"It is {next(self.numbers)} o'clock. " * self.rewrites + turn.request.text
        sent = [*self.history(), turn.request._replace(text=text)]
        owed = (self.unknown & self.references()) | self.references(turn)
        # OpenAI Agents keeps what the fence has added, and shows it again to the same history.
        # And a turn in between has heard of the lost calls, so their undo needs a note.
        remembers_faults = isinstance(self.chat, OpenAIAgents) or self.resends_late
        is_healthy = not owed and not (remembers_faults and self.has_had_a_fault)

        def model(request):
            if turn.response:
                turn.response += [said for said in request if said[::2] == ("answer", turn.response[-1].extra)]
            answers = [said.text[:11] for said in request if said.role == "answer"]
            assert all(answers.count(reference) == 1 for reference in owed), (owed, request)
            assert not is_healthy or request == sent + turn.response, request
            at = max(at for at, said in enumerate(request) if said.role == "user")
            if sum(said.text.startswith("booking") for said in request[at:]) < turn.wanted:
                turn.response.append(Said("call", json.dumps({"seat": 1}), f"c{next(self.numbers)}"))
            elif fate == "killed before the reply":
                raise KilledError
            else:
                turn.response.append(Said("assistant", "Done."))
            return turn.response[-1]

        ids = {"turn": turn.id, "after": self.newest_id()}
        keeps = self.history_kind == "provider"
        run = asyncio.create_task(self.chat.turn(self.fence, self.book, model, sent, ids, keeps))
        run.add_done_callback(lambda _: self.in_tool.set())
        await self.in_tool.wait()
        if fate == "killed in the tool":
            self.kill()
        if fate in ("stopped", "killed in the tool"):
            run.cancel()
        with suppress(asyncio.CancelledError, KilledError):
            await run
        self.has_had_a_fault |= fate != "stored"
        if fate in _CRASHES:
            self.kill()
            await self.start()
        await asyncio.sleep(60)

    def newest_id(self):
        return self.turns[-1].id if self.turns else None

    async def talk(self, turn):
        while self.chance.random() < 0.3:
            await self.send(turn, self.chance.choice(_CRASHES))
            if self.resends_late:
                await self.finish(UserTurn(next(self.numbers), Said("user", "Hello?"), wanted=0), "stored")
        await self.finish(turn, self.chance.choice(["stored", "stored", "stopped"]))

    async def finish(self, turn, fate):
        await self.send(turn, fate)
        last = turn.response[-1]
        if last.role == "call":
            turn.response += [Said("answer", "Stopped.", last.extra), Said("assistant", "Stopped.")]
            del turn.response[len(turn.response) - self.chance.choice([0, 1]) :]
        else:
            assert len(self.references(turn)) == turn.wanted
            self.unknown.clear()
        turn.unknown = set(self.unknown)
        self.turns.append(turn)

    async def go_back(self):
        """Edit or Regenerate. Returns the turn to send."""
        cut = max(len(self.turns) - self.chance.choice([1, 1, 2]), 0)
        again = self.chance.choice([self.turns[cut], self.new_turn()])
        del self.turns[cut:]
        kept = self.references(*self.turns) if self.turns else set()
        self.unknown = set(self.turns[-1].unknown) if self.turns else set()
        await self.fence.rollback(self.chat.conversation, after_turn=self.newest_id())
        assert self.references() == kept
        return again


def play(chat, seed, *, resends_late=False):
    @scene
    async def talk(shop):
        app = Application(shop, chat, seed, resends_late)
        await app.start()
        for _ in range(2):
            for _ in range(app.chance.randint(1, 3)):
                await app.talk(app.new_turn())
            await app.talk(await app.go_back())

    talk()
