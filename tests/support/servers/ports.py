"""Ports for servers that a test starts later.

They are below the range that the system gives to connections. A port from that range could be taken meanwhile.
"""

import random
import socket
from contextlib import suppress


def free_port() -> int:
    return free_port_pair()


def free_port_pair() -> int:
    """The first of two free ports in a row."""
    while True:
        port = random.SystemRandom().randrange(20_000, 32_000)
        with (
            suppress(OSError),
            socket.create_server(("127.0.0.1", port)),
            socket.create_server(("127.0.0.1", port + 1)),
        ):
            return port
