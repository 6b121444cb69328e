"""A model's calls that 0.8.0 has logged are found again, although this version hides and compares more of them."""

import subprocess
import sys

import pytest

from tests.releases.earlier_version import VERSION_0_8_0, environment_of, unpack_commit
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import ROOT, environment

PROGRAM = """
import asyncio, dataclasses, sys
from functools import partial
from typing import Annotated
from pydantic import BaseModel, Field, SecretStr, dataclasses as checked
from typing_extensions import TypedDict
from epochfence.agents import Fence, fenced
from tests.support.requests.adapters import on_loop

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants

Pin = Annotated[str, Field(exclude=True)]

@dataclasses.dataclass
class Plain:
    pin: Pin

@checked.dataclass
class Checked:
    pin: Pin

class Conditional(BaseModel):
    pin: str = Field(exclude_if=bool)

class Keys(TypedDict):
    pin: Pin

class BesideSecret(Conditional):
    token: SecretStr

class User:
    def __init__(self, id):
        self.id = id

def build(cls, kind, **options):
    async def pay(table: int, card: cls, user: object = None) -> str:
        print("ran", cls.__name__, kind, flush=True)
        if kind == "doubt":
            raise ConnectionError
        return "paid"
    return fenced(undo=None, timeout=60, name=f"{cls.__name__}_{kind}", **{"key": None} | options)(pay)

OPTIONS = {"replay": {}, "key": {"key": "table", "unlogged": "user"}, "doubt": {"in_doubt": "finish", "settle": 0}}
CLASSES = [Plain, Checked, Conditional, Keys, BesideSecret]
TOOLS = {(cls, kind): build(cls, kind, **options) for cls in CLASSES for kind, options in OPTIONS.items()}

async def main(log, run):
    async with Fence.open(TOOLS.values(), connection=log, **ONE_CUSTOMER) as fence:
        for (cls, kind), tool in TOOLS.items():
            def request(pin):
                return {"table": 7, "card": {"pin": pin} | ({"token": "abcd"} if cls is BesideSecret else {})}
            chat = f"{cls.__name__} {kind}"
            if kind == "replay":  # the second request reuses the tool call id of the first
                print(*[await on_loop(fence, tool, request(pin), chat, "1") for pin in ("7391", "2468")])
            elif kind == "key":
                print(await on_loop(fence, partial(tool, user=User(1)), request("7391"), chat, run))
            else:
                await on_loop(fence, tool, request("7391"), chat, run)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("digest_keys", [{}, {"EPOCHFENCE_DIGEST_KEYS": "first"}])
def test_no_effect_is_doubled_and_no_retry_refused(tmp_path, digest_keys):
    def run(number, variables):
        command = [sys.executable, "-c", PROGRAM, f"file:{tmp_path}/agent.epochfence", number]
        try:
            output = subprocess.check_output(command, cwd=ROOT, env=variables | digest_keys, text=True, timeout=100)
        finally:
            end_processors(tmp_path / "agent.epochfence")
        return output.splitlines()

    old = run("1", environment_of(unpack_commit(VERSION_0_8_0, tmp_path / "old")))

    assert len([line for line in old if line.startswith("ran")]) == 5 * 4
    assert run("2", environment()) == ["paid paid", "paid"] * 5
