"""One process of the section `fleet`. Each line of its input is a command, and each answer is a line of JSON.

python -m bench.calls.fleet_replica fence|reader BOOTSTRAP PREFIX
"""

import asyncio
import json
import logging
import os
import socket
import struct
import sys
import time
import uuid
from contextlib import closing, suppress
from pathlib import Path

from bench.harness.workload import PARTITIONS
from epochfence.agents import Fence, NotDone, Undo, fenced
from epochfence.clients import connect
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import CommittedReader
from epochfence.settings import Settings, load_settings

_BYTES_RECEIVED = struct.Struct("128xQ")
"""`tcpi_bytes_received` in Linux's `struct tcp_info`."""


def _is_tcp(held: socket.socket) -> bool:
    """Name resolution also opens datagram and netlink sockets."""
    return held.family in (socket.AF_INET, socket.AF_INET6) and held.type == socket.SOCK_STREAM


class Meter:
    """The CPU time and the received bytes of this process.

    A socket's count goes when it is closed. So the meter keeps a copy of each socket that `hold_sockets` has seen.
    """

    def __init__(self) -> None:
        self._sockets: dict[int, socket.socket] = {}
        self._other_cpu_s = time.process_time()

    def hold_sockets(self) -> None:
        began_s = time.thread_time()
        for path in Path("/proc/self/fd").iterdir():
            with suppress(OSError):
                if path.is_socket() and (inode := path.stat().st_ino) not in self._sockets:
                    self._sockets[inode] = socket.socket(fileno=os.dup(int(path.name)))
        self._other_cpu_s += time.thread_time() - began_s

    def print(self) -> None:
        self.hold_sockets()
        tcp = [held for held in self._sockets.values() if _is_tcp(held)]
        infos = [held.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED.size) for held in tcp]
        received = sum(_BYTES_RECEIVED.unpack(info)[0] for info in infos)
        print(json.dumps([received, time.process_time() - self._other_cpu_s]), flush=True)


async def run_fence(settings: Settings) -> None:
    """It answers after its first undo, and after each number of calls that it is told to make on one resource."""
    undone = asyncio.Event()

    async def release(undo: Undo) -> None:
        undone.set()

    @fenced(undo=release, timeout=5, settle=0)
    async def book(order: str) -> None:
        if order:
            raise ConnectionError

    @fenced(undo=release, resource=lambda _: "stock")
    async def take(order: str) -> None:
        """It only claims the resource."""

    async def call(fence: Fence, *, claims: bool, order: str = "") -> None:
        with fence.step(uuid.uuid4().hex, step=1, tool_call_id="a"):
            await (take if claims else book)(order)

    async def watch_sockets() -> None:
        while not undone.is_set():
            meter.hold_sockets()
            await asyncio.sleep(0.02)

    meter = Meter()
    watching = asyncio.create_task(watch_sockets())
    async with connect(settings) as connection, Fence.open([book, take], connection=connection, name="shop") as fence:
        with suppress(NotDone, ConnectionError):
            await call(fence, claims=False, order=uuid.uuid4().hex)
        await watching
        meter.print()
        while line := await asyncio.to_thread(sys.stdin.readline):
            await asyncio.gather(*(call(fence, claims=True) for _ in range(int(line))))
            if not int(line):
                await call(fence, claims=False)  # it starts only after the log is read
            meter.print()


def run_reader(settings: Settings, bootstrap: str) -> None:
    """It answers at its start and after each line, when it has read to the end."""
    meter = Meter()
    reader = CommittedReader(reader_config(settings, bootstrap), f"{settings.topic_prefix}decisions")
    positions = dict.fromkeys(range(PARTITIONS), 0)
    with closing(reader.consumer):
        while True:
            reader.assign(positions)
            ended: set[int] = set()
            while len(ended) < PARTITIONS:
                fetched = reader.fetch()
                positions |= fetched.next_offsets
                ended |= fetched.at_end
            reader.consumer.unassign()
            meter.print()
            if not sys.stdin.readline():
                return


def main() -> None:
    role, bootstrap, prefix = sys.argv[1:]
    logging.disable()
    settings = load_settings(bootstrap_servers=bootstrap, topic_prefix=prefix)
    if role == "reader":
        run_reader(settings, bootstrap)
    else:
        asyncio.run(run_fence(settings))


if __name__ == "__main__":
    main()
