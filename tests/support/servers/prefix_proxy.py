"""A reverse proxy that serves one server below a path, and nothing elsewhere."""

import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

_HOP_HEADERS = ("connection", "content-encoding", "content-length", "date", "server", "transfer-encoding")


@contextmanager
def run_prefix_proxy(prefix, port):
    """Gives the proxy's port, and the list of the paths that it is asked for."""
    paths = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            if not self.path.startswith(prefix):
                self.send_error(404)
                return
            address = f"http://127.0.0.1:{port}/{self.path.removeprefix(prefix)}"
            response = httpx.get(address, headers=dict(self.headers), timeout=60, trust_env=False)
            with suppress(ConnectionError):  # the browser has gone on to another page
                self.send_response(response.status_code)
                for name, value in response.headers.items():
                    if name not in _HOP_HEADERS:
                        self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.content)

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port, paths
        finally:
            server.shutdown()
