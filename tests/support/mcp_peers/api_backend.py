"""A loopback HTTP API that stores named objects, speaks enough of Notion's and GitLab's, and fails on request."""

import json
import threading
import uuid
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import urlsplit


class Fault(NamedTuple):
    status: int | None  # None closes the connection without an answer
    is_applied: bool = False


class ApiBackend(ThreadingHTTPServer):
    """`faults` has the faults for the next requests of each kind: "create", "read" or "delete"."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.faults: dict[str, list[Fault]] = {"create": [], "read": [], "delete": []}
        self.objects: dict[str, str] = {}  # names by id
        self.trash: set[str] = set()
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    def answer(self, method: str, path: str, body: dict[str, Any]) -> tuple[int | None, Any]:
        kind = {"POST": "create", "GET": "read"}.get(method, "delete")
        if path == "/v1/search":
            kind = "read"
        if not self.faults[kind]:
            return self._apply(kind, path, body)
        fault = self.faults[kind].pop(0)
        if fault.is_applied:
            self._apply(kind, path, body)
        return fault.status, None

    def _apply(self, kind: str, path: str, body: dict[str, Any]) -> tuple[int, Any]:
        if kind == "create":
            name = body.get("name") or body.get("branch") or body["properties"]["title"][0]["text"]["content"]
            identifier = str(uuid.uuid4())
            self.objects[identifier] = name
            return 200, self._describe(identifier)
        target = path.rpartition("/")[2]
        if target in ("search", "labels"):
            listed = [self._describe(key) for key, name in self.objects.items() if body.get("query", name) == name]
            return 200, {"object": "list", "results": listed} if target == "search" else listed
        if target in self.trash and path.startswith("/v1/"):
            return 400, "Can't edit block that is archived."
        found = next((key for key, name in self.objects.items() if target in (key, name)), None)
        if found is None:
            return 404, None
        record = self._describe(found)
        if kind == "delete":
            self.trash.add(found)
            del self.objects[found]
        return 200, record

    def _describe(self, identifier: str) -> dict[str, Any]:
        label = {"color": "red", "text_color": "white", "description": None, "description_html": None}
        branch = {"commit": {"id": "a1", "web_url": self.url}}
        return {"object": "page", "id": identifier, "name": self.objects[identifier], **label, **branch}


def _format_error(status: int, path: str, message: str | None) -> str:
    phrase = message or HTTPStatus(status).phrase
    if status >= 500:  # from a load balancer
        return f"<html><body><h1>502 {phrase}</h1></body></html>"
    if not path.startswith("/v1/"):
        return json.dumps({"message": f"{status} {phrase}"})
    code = {400: "validation_error", 403: "restricted_resource", 404: "object_not_found", 429: "rate_limited"}[status]
    return json.dumps({"object": "error", "status": status, "code": code, "message": phrase})


class _Handler(BaseHTTPRequestHandler):
    server: ApiBackend

    def log_message(self, *_: object) -> None: ...

    def _respond(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        path = urlsplit(self.path).path
        status, data = self.server.answer(self.command, path, body)
        if status is None:
            return
        content = json.dumps(data) if status == 200 else _format_error(status, path, data)
        self.send_response(status)
        self.send_header("Content-Type", "text/html" if content.startswith("<") else "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(content.encode())

    do_GET = do_POST = do_PATCH = do_DELETE = _respond  # noqa: N815
