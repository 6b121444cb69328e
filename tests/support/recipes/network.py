"""A TCP proxy on loopback that counts write requests, and loses or delays the next one."""

import select
import socket
import threading
import time
from collections import deque
from contextlib import contextmanager, suppress
from enum import Enum, auto
from socketserver import BaseRequestHandler, ThreadingTCPServer

LATE_S = 0.3
_BYTES = 1 << 16
_ANSWER_S = 30


class Fault(Enum):
    LOST_REQUEST = auto()
    LOST_ANSWER = auto()
    LATE_REQUEST = auto()
    """The client's connection breaks, and the request reaches the server LATE_S later."""
    SLOW = auto()
    """The request is held for `slow_s`, and then answered."""


@contextmanager
def serving(server):
    thread = threading.Thread(target=server.serve_forever, args=[0.02], daemon=True)
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()


class FaultyProxy(ThreadingTCPServer):
    """`marker`: bytes that only a write request has."""

    daemon_threads = True

    def __init__(self, server_port, marker):
        super().__init__(("127.0.0.1", 0), _Relay)
        self.port = self.server_address[1]
        self.upstream = ("127.0.0.1", server_port)
        self.marker = marker
        self.faults = deque()
        self.slow_s = 0
        self.writes = 0
        self.late_requests = []
        """The threads that deliver them."""

    def wait_until_quiet(self):
        for thread in self.late_requests:
            thread.join()


class _Relay(BaseRequestHandler):
    def handle(self):
        client = self.request
        with suppress(ConnectionError), socket.create_connection(self.server.upstream, _ANSWER_S) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._relay(client, server)

    def _relay(self, client, server):
        fault = None
        while True:
            source = select.select([client, server], [], [])[0][0]
            data = source.recv(_BYTES)
            if not data or (source is server and fault is Fault.LOST_ANSWER):
                return
            if source is server:
                client.sendall(data)
                continue
            if self.server.marker in data:
                self.server.writes += 1
                fault = self.server.faults.popleft() if self.server.faults else None
                if fault is Fault.LOST_REQUEST:
                    return
                if fault is Fault.LATE_REQUEST:
                    self._deliver_late(client, server, data)
                    return
                if fault is Fault.SLOW:
                    time.sleep(self.server.slow_s)
            server.sendall(data)

    def _deliver_late(self, client, server, request):
        self.server.late_requests.append(threading.current_thread())
        client.shutdown(socket.SHUT_WR)
        time.sleep(LATE_S)
        if select.select([client], [], [], 0)[0]:
            request += client.recv(_BYTES)  # the body may come after its headers
        server.sendall(request)
        server.recv(_BYTES)
