"""A backend whose requests get lost, land late or lose their answers. For tests of calls that are in doubt."""

import asyncio
from dataclasses import dataclass

from epochfence.agents import this_call
from tests.support.tool_defaults import fenced_with_defaults


class RefusedError(Exception):
    """The backend has done nothing for this request."""


@dataclass(frozen=True)
class Fate:
    """What becomes of one request. Times are seconds after it was sent. `lands` None: it has no effect."""

    lands: float | None = 0.1
    ends: float = 0.2
    error: type[Exception] | None = None


def slow(seconds):
    return Fate(seconds - 0.1, seconds)


def answer_lost(lands=1.0):
    return Fate(lands, 5, ConnectionError)


REQUEST_LOST = Fate(None, 5, ConnectionError)
REFUSED = Fate(None, 0.2, RefusedError)
HANGS = Fate(None, 1e9)
KEY_LIFETIME_S = 24 * 3_600
"""A backend that takes keys forgets each after this time, as Stripe may."""


class PostOffice:
    """Each request takes the next of `fates`, and succeeds if none is left. `lag`: the delay of the search."""

    def __init__(self, *fates, takes_keys=False, lag=0.0):
        self.fates = list(fates)
        self.takes_keys = takes_keys
        self.lag = lag
        self.requests = []
        """The time and the idempotency key of each request."""
        self.mails = []
        """The time, the idempotency key and the order of each mail that stands."""
        self.made = 0
        self.undos = []
        """The times at which an undo has removed a mail."""
        self.search_is_down = False

    def tool(self, *, undo=False, lookup=False, **options):
        """The tool `send` of one replica. It has keys if the backend takes them."""
        usual = {"timeout": 20, "settle": 60, "in_doubt": "finish", "idempotent": self.takes_keys}

        @fenced_with_defaults(
            undo=self._remove if undo else None,
            lookup=self._find if lookup else None,
            no_effect=RefusedError,
            **usual | options,
        )
        async def send(order: int) -> str:
            return await self.send(order, this_call().idempotency_key)

        return send

    async def send(self, order, key):
        fate = self.fates.pop(0) if self.fates else Fate()
        self.requests.append((_now(), key))
        if fate.lands is not None:
            asyncio.get_running_loop().call_later(fate.lands, self._land, order, key)
        await asyncio.sleep(fate.ends)
        if fate.error is not None:
            raise fate.error("no")
        return f"mail {order}"

    def _land(self, order, key):
        known_keys = [other for at, other, _ in self.mails if _now() < at + KEY_LIFETIME_S]
        if not (self.takes_keys and key in known_keys):
            self.mails.append((_now(), key, order))
            self.made += 1

    async def _find(self, call):
        if self.search_is_down:
            raise ConnectionError("503")
        is_found = any(key == call.key and at + self.lag <= _now() for at, key, _ in self.mails)
        return f"mail {call.args['order']}" if is_found else None

    async def _remove(self, undo):
        others = [mail for mail in self.mails if mail[1] != undo.key]
        self.undos += [_now()] * (len(self.mails) - len(others))
        self.mails = others

    @property
    def counts(self):
        """The numbers of mails that were ever made, and that stand."""
        return self.made, len(self.mails)


def _now():
    return asyncio.get_running_loop().time()
