"""An agent for version 0.3.0. It shares keyed calls, and dies within a rollback. An effect is a file in `shop`.

python shared_visas.py FOLDER
"""

import asyncio
import inspect
import os
import sys
from pathlib import Path

from epochfence.agents import Fence, fenced

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants
SHARED = {"share_result": True} if "share_result" in inspect.signature(fenced).parameters else {}

CRASHED = 7


def tools_of(folder: Path, dies_at: str = "") -> list:
    def remove(undo):
        if undo.args["name"] == dies_at:
            os._exit(CRASHED)
        (folder / "shop" / undo.args["name"]).unlink(missing_ok=True)

    options = {"undo": remove, "timeout": 20, "settle": 0}

    @fenced(key=lambda args: args["name"], **SHARED, **options)
    async def visa(name: str) -> None:
        (folder / "shop" / name).touch()

    @fenced(**options | {"timeout": 5})
    async def part(name: str) -> None:
        (folder / "shop" / name).touch()

    @fenced(key=lambda args: args["name"], **SHARED, **options)
    async def kit(name: str) -> None:
        await part("part-1")
        await part("part-2")
        (folder / "shop" / name).touch()

    return [visa, part, kit]


async def main(folder: Path) -> None:
    visa, part, kit = tools = tools_of(folder, dies_at="second")
    async with Fence.open(tools, connection=f"file:{folder}/log", **ONE_CUSTOMER) as fence:
        for name in ("held", "left"):
            with fence.step(f"owner of {name}", step=1, tool_call_id="a"):
                await visa(name)
            async with fence.transaction(f"holder of {name}"):
                await visa(name)
        await fence.rollback("holder of left")
        with fence.step("owner of kit", step=1, tool_call_id="a"):
            await kit("kit")
        await fence.undo((await fence.calls_of("owner of kit"))[-1].call_id)
        with fence.step("trip", step=1, tool_call_id="a"):
            await visa("first")
            await part("second")
            await visa("third")
        await fence.rollback("trip")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
