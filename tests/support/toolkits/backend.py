"""One HTTP server that stores orders, and answers in the style of a REST API, of Slack or of DynamoDB.

A request names its order anywhere in its path or body, as `order-7`. Each write adds a record, so a repeated one shows.
"""

import json
import re
from collections import defaultdict, deque
from contextlib import suppress
from enum import StrEnum
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REFUSED_ORDER = "order-0"


class Fault(StrEnum):
    LOST_REQUEST = "lost request"
    LOST_ANSWER = "lost answer"
    BAD_GATEWAY = "502 after the write"
    UNAVAILABLE = "503"
    RATE_LIMIT = "429"
    REFUSAL = "refusal"


_ERRORS = {
    "rest": {
        Fault.RATE_LIMIT: (429, {"message": "You are being rate limited.", "retry_after": 1}),
        Fault.REFUSAL: (422, {"message": "Validation Failed"}),
        "absent": (404, {"message": "Not Found"}),
    },
    "slack": {
        Fault.RATE_LIMIT: (429, {"ok": False, "error": "ratelimited"}),
        Fault.REFUSAL: (200, {"ok": False, "error": "is_archived"}),
        "absent": (200, {"ok": False, "error": "message_not_found"}),
    },
    "aws": {
        Fault.RATE_LIMIT: (429, {"__type": "ThrottlingException", "message": "Rate exceeded"}),
        Fault.REFUSAL: (400, {"__type": "ValidationException", "message": "A parameter value was invalid"}),
        "absent": (200, {}),
    },
}


class Backend(ThreadingHTTPServer):
    """`faults` has a queue for each of "write", "delete" and "read"."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.orders = []
        self.faults = defaultdict(deque)

    def reset(self):
        self.orders.clear()
        self.faults.clear()


class _Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self):
        self.do_POST()

    def do_DELETE(self):
        self.do_POST()

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        if self.path.endswith(("/space", "/list")):  # ClickUp's tool reads these first
            self._reply(200, {"spaces": [{"id": "1", "name": "shop"}], "lists": [{"id": "1", "name": "orders"}]})
            return
        order = next(iter(re.findall(r"order-\d+", self.path + body)), None)
        faults = self.server.faults[self._operation]
        fault = faults.popleft() if faults else None
        if order == REFUSED_ORDER and self._operation == "write":
            fault = Fault.REFUSAL
        match fault:
            case None:
                self._reply(*self._apply(order))
            case Fault.LOST_ANSWER:
                self._apply(order)
            case Fault.BAD_GATEWAY:
                self._apply(order)
                self._reply_as_gateway(HTTPStatus.BAD_GATEWAY)
            case Fault.UNAVAILABLE:
                self._reply_as_gateway(HTTPStatus.SERVICE_UNAVAILABLE)
            case Fault.RATE_LIMIT | Fault.REFUSAL:
                self._reply(*_ERRORS[self._style][fault])

    @property
    def _style(self):
        if "X-Amz-Target" in self.headers:
            return "aws"
        return "slack" if self.path.startswith("/slack/") else "rest"

    @property
    def _operation(self):
        request = f"{self.command} {self.path} {self.headers['X-Amz-Target']}".lower()
        if "delete" in request:
            return "delete"
        return "read" if re.search(r"^get|history|scan", request) else "write"

    def _apply(self, order):
        orders = self.server.orders
        answer = {"ok": True} if self._style == "slack" else {}
        if self._operation == "write":
            orders.append(order)
            return 200, answer | {"id": order, "ts": order}
        if self._operation == "read":
            messages = [{"id": name, "ts": name, "text": name, "user": "U1"} for name in orders]
            return 200, answer | {"messages": messages, "Items": [{"id": {"S": name}} for name in orders]}
        if order not in orders:
            return _ERRORS[self._style]["absent"]
        orders.remove(order)
        return 200, answer

    def _reply_as_gateway(self, status):
        title = f"{status.value} {status.phrase}"
        page = f"<html>\r\n<head><title>{title}</title></head>\r\n<body><h1>{title}</h1></body>\r\n</html>"
        self._send(status, "text/html", page)

    def _reply(self, status, answer):
        self._send(status, "application/json", json.dumps(answer))

    def _send(self, status, content_type, body):
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass
