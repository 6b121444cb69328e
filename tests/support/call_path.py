"""List the source files whose functions run during one successful fenced call: `python -m tests.support.call_path`.

The call is the README's, on a file log, after some calls that warm the process up. All threads count. The processor
has a process of its own, and does not. Periodic work, such as a sweep, may fall into any call, so the result is that of
the median of several calls.
"""

import asyncio
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path
from types import FrameType

import epochfence
from epochfence.agents import Fence, fenced_create, this_call
from tests.support.logs.file_log import end_processors

SOURCE = f"{Path(epochfence.__file__).parent}/"
WARM_UP_CALLS = 10
TRACED_CALLS = 9

Trace = Counter[tuple[str, str]]
"""How often each (file, function) was entered, in the order of their first entries."""


async def trace_call(log_path: Path) -> Trace:
    seats: dict[str, int] = {}
    traces = [Trace()]

    @fenced_create(undo=lambda undo: seats.pop(undo.uuid, None), timeout=60)
    async def book(seat: int) -> str:
        seats[this_call().uuid] = seat
        return f"seat {seat} is yours"

    def count(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(SOURCE):
            traces[-1][code.co_filename.removeprefix(SOURCE), code.co_qualname] += 1

    threading.setprofile(count)
    sys.setprofile(count)
    try:
        async with Fence.open([book], connection=f"file:{log_path}") as fence:
            for number in range(WARM_UP_CALLS + TRACED_CALLS):
                traces.append(Trace())
                with fence.step("trip-7", step=number, tool_call_id=f"call-{number}"):
                    await book(number)
            traces.append(Trace())
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    steady = sorted(traces[-1 - TRACED_CALLS : -1], key=lambda trace: len(list_files(trace)))
    return steady[TRACED_CALLS // 2]


def list_files(trace: Trace) -> list[str]:
    return list(dict.fromkeys(file for file, _ in trace))


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        log_path = Path(folder) / "seats.epochfence"
        trace = asyncio.run(trace_call(log_path))
        end_processors(log_path)
    files = list_files(trace)
    for file in files:
        print(f"{file}:", *(function for owner, function in trace if owner == file))
    print(f"{len(files)} files, {trace.total()} function calls")


if __name__ == "__main__":
    main()
