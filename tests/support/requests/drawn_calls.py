"""Makes calls with drawn values on 0.8.0 or a later version, and prints what happened to each as JSON.

Its arguments are the log, "sets" or "secrets", the number of seeds, the variant of the values, and perhaps "undo".
"""

import asyncio
import dataclasses
import json
import sys
from collections import defaultdict, deque

from pydantic import BaseModel

from epochfence.agents import Fence, fenced
from tests.support.requests import drawn_values

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants

events = defaultdict(list)


def compare(restored, original):
    """Return "whole", "withheld" if a placeholder stands for each missing part, or else "altered"."""
    if type(restored).__name__ == "_NotStored":
        return "withheld"
    if type(restored) is not type(original):
        return "altered"
    if isinstance(original, BaseModel | dict) or dataclasses.is_dataclass(original):
        restored, original = _get_fields(restored), _get_fields(original)
        if restored.keys() != original.keys():
            return "altered"
        verdicts = {compare(restored[name], original[name]) for name in original}
    elif isinstance(original, list | tuple | deque) and len(restored) == len(original):
        verdicts = set(map(compare, restored, original))
    else:
        return "whole" if restored == original else "altered"
    return next((verdict for verdict in ("altered", "withheld") if verdict in verdicts), "whole")


def _get_fields(record):
    if dataclasses.is_dataclass(record):
        return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
    return dict(vars(record) if isinstance(record, BaseModel) else record)


def build_tools(seed, drawn):
    def undo(undo):
        try:
            events[f"undo {seed}"].append(compare(undo.args["value"], drawn.make()))
        except Exception as error:  # noqa: BLE001 - the test judges it
            events[f"undo {seed}"].append(type(error).__name__)

    def build(kind, **options):
        async def save(number: int, value: drawn.annotation) -> drawn.annotation:
            events[f"{kind} {seed}"].append("ran")
            return value

        return fenced(name=f"{kind}_{seed}", timeout=60, **{"undo": None, "key": None} | options)(save)

    def read(args) -> drawn.annotation:
        return drawn.make()

    return {
        "step": build("step", undo=undo),
        "key": build("key", key="number"),
        "before": build("before", undo=lambda undo: None, before=read, resource=lambda args: f"row {seed}"),
    }


async def main(log, kind, seed_count, variant, then=""):
    drawn = [getattr(drawn_values, f"draw_with_{kind}")(seed) for seed in range(int(seed_count))]
    tools = [build_tools(seed, value) for seed, value in enumerate(drawn)]
    async with Fence.open(
        [tool for by_kind in tools for tool in by_kind.values()], connection=log, **ONE_CUSTOMER
    ) as fence:
        for seed, by_kind in enumerate(tools):
            for name, tool in by_kind.items():
                try:
                    with fence.step(name, step=seed, tool_call_id="a"):
                        result = await tool(7, drawn[seed].make(int(variant)))
                    events[f"{name} {seed}"].append(compare(result, drawn[seed].make(int(variant))))
                except Exception as error:  # noqa: BLE001 - the test judges it
                    events[f"{name} {seed}"].append(type(error).__name__)
        if then == "undo":
            await asyncio.wait_for(fence.rollback("step"), timeout=30)
    print(json.dumps(events))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
