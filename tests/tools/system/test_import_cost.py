"""A program pays at its start only for the parts that it uses."""

import subprocess
import sys

from tests.support.logs.file_log import address, end_processors
from tests.support.processes.verbs import environment

OF_KAFKA = {"confluent_kafka", "kafka", "epochfence.broker", "epochfence.log.kafka"}
ONE_CALL = """
import asyncio
from epochfence import Fence, fenced

@fenced(undo=lambda undo: None, timeout=60)
async def book(seat: int) -> str:
    return "booked"

async def main():
    async with Fence.open([book], name="bookings", journal="bookings.sqlite", tenant=None) as fence:
        with fence.step("trip", step=1, tool_call_id="a"):
            assert await book(12) == "booked"

asyncio.run(main())
"""


def loaded_by(program, folder, **variables):
    command = [sys.executable, "-c", f"{program}\nimport sys; print(*sys.modules)"]
    return set(subprocess.check_output(command, cwd=folder, env=environment() | variables, text=True).split())


def test_importing_the_package_loads_none_of_its_parts(tmp_path):
    ours = {name for name in loaded_by("import epochfence", tmp_path) if name.startswith("epochfence.")}
    assert ours == {"epochfence.stored", "epochfence.stored.classes", "epochfence.public"}


def test_importing_fence_loads_neither_kafka_nor_the_settings(tmp_path):
    loaded = loaded_by("from epochfence import Fence, connect, fenced", tmp_path)
    assert loaded & {*OF_KAFKA, "epochfence.settings", "sqlalchemy", "structlog", "yaml"} == set()


def test_a_call_on_a_named_file_loads_no_kafka(tmp_path):
    try:
        assert loaded_by(ONE_CALL, tmp_path, EPOCHFENCE_LOG=address(tmp_path)) & OF_KAFKA == set()
    finally:
        end_processors(tmp_path / "agent.epochfence")


def test_a_call_on_the_default_file_loads_no_kafka(tmp_path):
    try:
        assert loaded_by(ONE_CALL, tmp_path, XDG_DATA_HOME=str(tmp_path)) & OF_KAFKA == set()
    finally:
        for log in tmp_path.rglob("*.epochfence"):
            end_processors(log)
