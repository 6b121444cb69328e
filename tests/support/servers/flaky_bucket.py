"""A bucket in memory that speaks enough S3 for a backup, with the faults that SeaweedFS cannot play."""

import os
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

URL = "s3://bucket/log"


class Bucket(BaseHTTPRequestHandler):
    """Override a method to add a fault. It lists nothing, and checks no signature."""

    def log_message(self, *_):
        pass

    def receive(self):
        return self.rfile.read(int(self.headers["Content-Length"]))

    def transmit(self, data):
        self.wfile.write(data)

    def refuse(self, status, code):
        self.answer(status, f"<Error><Code>{code}</Code><Message>dummy-secret</Message></Error>".encode())

    def answer(self, status, body=b"", **headers):
        self.send_response(status)
        headers |= {"Content-Length": len(body), "ETag": '"1"', "Last-Modified": self.date_time_string(0)}
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.transmit(body)

    def store(self):
        """Return False if the name is taken."""
        data = self.receive()
        return self.server.objects.setdefault(self.path, data) is data

    def do_PUT(self):
        self.answer(200) if self.store() else self.refuse(412, "PreconditionFailed")

    def do_GET(self):
        data = self.server.objects.get(self.path)
        if urlsplit(self.path).query:
            self.answer(200, b"<ListBucketResult></ListBucketResult>")
        elif data is None:
            self.refuse(404, "NoSuchKey")
        else:
            self.answer(200, data)


@contextmanager
def serve(handler, monkeypatch, tls=None):
    """Yield the server, with an environment that leads only to it."""
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.objects, server.handle_error = {}, lambda *_: None  # a client may hang up
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        for name in [name for name in os.environ if re.match("AWS_|SSL_CERT|(?i:.*_proxy$)", name)]:
            monkeypatch.delenv(name)
        for name, value in {
            "AWS_ACCESS_KEY_ID": "dummy-key",
            "AWS_SECRET_ACCESS_KEY": "dummy-secret",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}",
            "AWS_ALLOW_HTTP": "true",
        }.items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
