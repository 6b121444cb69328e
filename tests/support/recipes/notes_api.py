"""Small servers for the network faults of the probe. A note has a generated id, and the time of its write."""

import json
import time
import uuid
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import StreamRequestHandler, ThreadingTCPServer


class _HttpHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(OSError):
            super().handle()

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key = self.headers.get("Idempotency-Key") or str(uuid.uuid4())
        self.server.notes.setdefault(key, {"path": self.path, "call": self.headers["Call"], "at": int(time.time())})
        if self.server.closes_without_answer:
            self.close_connection = True
        else:
            self._reply({"ok": True, "id": key})

    def do_PUT(self):
        self.do_POST()

    def do_GET(self):
        self._reply(self.server.notes.copy())

    def do_DELETE(self):
        for key in self.server.keys_of(self.headers["Call"]):
            del self.server.notes[key]
        self._reply({})

    def _reply(self, answer):
        body = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        if not self.close_connection:
            self.send_header("Connection", "keep-alive")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class NotesApi(ThreadingHTTPServer):
    """A POST or PUT to any path adds a note, once for an `Idempotency-Key`. DELETE removes those of a `Call`."""

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _HttpHandler)
        self.notes = {}
        self.closes_without_answer = False  # after it has added a note
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def keys_of(self, call, path=None):
        return [key for key, note in self.notes.copy().items() if note["call"] == call and path in (None, note["path"])]


class _RedisHandler(StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        while header := self.rfile.readline():
            command, *words = [self.rfile.readline().strip() for _ in range(2 * int(header[1:]))][1::2]
            if command == b"INCRBY":
                self.server.values[words[0]] = self.server.values.get(words[0], 0) + int(words[1])
            if command == b"SET":
                self.server.values[words[0]] = words[1]
            self.wfile.write(b":1\r\n" if command == b"INCRBY" else b"+OK\r\n")


class RedisServer(ThreadingTCPServer):
    """SET and INCRBY, in version 2 of the protocol."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _RedisHandler)
        self.values = {}
