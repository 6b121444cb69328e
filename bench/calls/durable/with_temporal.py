"""A lane as a workflow of Temporal, on its development server with SQLite."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from bench.calls.durable import lanes

_PORT = 7233
"""The network is this process's own, so it is free."""
_SERVER = [
    *("temporal", "server", "start-dev", "--headless", f"--ip={lanes.LOOPBACK}", f"--port={_PORT}"),
    # As durable as the others.
    *("--db-filename=temporal.sqlite", "--sqlite-pragma=journal_mode=WAL", "--sqlite-pragma=synchronous=FULL"),
    "--dynamic-config-value=frontend.enableServerVersionCheck=false",
    # Faster than the defaults: the server may look for tasks without a pause, and gives an activity to its own worker.
    "--dynamic-config-value=history.transferProcessorMaxPollRPS=10000",
    "--dynamic-config-value=system.enableActivityEagerExecution=true",
]


@activity.defn
async def step(lane: str) -> bool:
    """The tool."""
    return await lanes.tool(lane)


@workflow.defn
class Lane:
    """A lane."""

    @workflow.run
    async def run(self, name: str) -> int:
        steps, timeout = 1, timedelta(seconds=lanes.STEP_TIMEOUT_S)
        while await workflow.execute_activity(step, name, start_to_close_timeout=timeout):
            steps += 1
        return steps


@asynccontextmanager
async def started() -> AsyncIterator[lanes.Lane]:
    """The server, and a worker without the sandbox, which costs time."""
    await asyncio.create_subprocess_exec(*_SERVER)
    client = await lanes.when_ready(lambda: Client.connect(f"{lanes.LOOPBACK}:{_PORT}"))
    runner = UnsandboxedWorkflowRunner()
    async with Worker(client, task_queue="bench", workflows=[Lane], activities=[step], workflow_runner=runner):
        yield lambda name: client.execute_workflow(Lane.run, name, id=name, task_queue="bench")


if __name__ == "__main__":
    lanes.main(started())
