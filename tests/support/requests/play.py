"""Sends generated requests, and prints the effects and answers of each case as JSON. It runs on 0.7.1 too.

    python -m tests.support.requests.play LOG PHASE ADAPTER:SEED...

One process plays the phase "before", and another one "after", on the same log.
"""

import asyncio
import json
import subprocess
import sys
from copy import deepcopy
from pathlib import Path
from uuid import uuid4

from epochfence.agents import Fence, fenced
from tests.support.requests import adapters
from tests.support.requests.models import draw

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants

OPTIONS = {"key": {"key": "table"}, "doubt": {"in_doubt": "finish", "settle": 0}}
STEPS = {
    # scenario: the (request, chat, reply) of each phase
    "replay": ([("first", "a", "1")], [("first", "a", "1"), ("other", "a", "1")]),
    "changed": ([("first", "a", "1"), ("other", "a", "1")], [("other", "a", "1"), ("first", "a", "1")]),
    "key": ([("first", "a", "1")], [("first", "a", "2"), ("other", "b", "3")]),
    "doubt": ([("first", "a", "1")], [("first", "a", "2"), ("other", "a", "3")]),
}


class Case:
    def __init__(self, adapter, seed, drawn, scenario):
        self.name = f"{adapter}-{seed}-{scenario}"
        self._ask, self._drawn, self._scenario = getattr(adapters, f"on_{adapter}"), drawn, scenario
        self._receipts = []

        @fenced(undo=None, name=self.name, timeout=60, **{"key": None} | OPTIONS.get(scenario, {}))
        async def pay(table: int, order: drawn.model, tip: int = 0) -> str:
            """Pay for an order."""
            self._receipts.append(f"paid {uuid4()}")
            if scenario == "doubt":
                raise ConnectionError("the answer is lost")
            return self._receipts[-1]

        self.tool = pay

    async def play(self, fence, phase):
        """Returns (request, receipts of its effects, answer) for each step."""
        steps = []
        for request, chat, reply in STEPS[self._scenario][phase == "after"]:
            self._receipts = []
            arguments = {"table": 7, "order": deepcopy(getattr(self._drawn, request))}
            try:
                answer = await self._ask(fence, self.tool, arguments, f"{self.name}-{chat}", reply)
            except Exception as error:  # noqa: BLE001 - a refusal may end the run
                answer = repr(error)
            steps.append((request, self._receipts, answer))
        return steps


async def main(log, phase, *specs):
    pairs = [spec.split(":") for spec in specs]
    drawn = {seed: draw(int(seed)) for _, seed in pairs}
    cases = [Case(adapter, seed, drawn[seed], scenario) for adapter, seed in pairs for scenario in STEPS]
    async with Fence.open([case.tool for case in cases], connection=log, **ONE_CUSTOMER) as fence:
        print(json.dumps({case.name: await case.play(fence, phase) for case in cases}))


def play_in_two_processes(log, specs, environments, python=sys.executable):
    """Returns the steps of each case. The processes have different hash seeds."""
    steps = {}
    for number, (phase, environment) in enumerate(zip(["before", "after"], environments, strict=True), 1):
        command = [python, "-m", __name__, f"file:{log}", phase, *specs]
        variables = environment | {"PYTHONHASHSEED": str(number)}
        process = subprocess.run(
            command, cwd=Path(__file__).parents[3], env=variables, capture_output=True, text=True, timeout=900
        )
        assert process.returncode == 0, process.stderr[-4000:]
        for name, played in json.loads(process.stdout).items():
            steps.setdefault(name, []).extend(played)
    return steps


def judge(name, steps):
    """Compare the backend with what each caller was told, and return the faults."""
    adapter, _, scenario = name.split("-")
    refuses_other = scenario == "key" or (adapter.endswith("mcp") and scenario != "doubt")
    faults = set()
    for request, _, answer in steps:
        receipts = [receipt for sent, made, _ in steps if sent == request for receipt in made]
        wanted = int(request == "first" or not refuses_other)
        if len(receipts) > wanted:
            faults.add("doubled")
        elif answer.startswith("paid") and answer not in receipts:
            faults.add("another's result")
        elif len(receipts) < wanted or (wanted and scenario != "doubt" and answer not in receipts):
            faults.add("refused")
    return faults


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
