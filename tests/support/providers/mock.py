"""A server on loopback that plays all four providers. It refuses a request that breaks a rule, and follows a script."""

import asyncio
import json
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from typing import Any
from unittest.mock import patch

from epochfence.testing.adapter_scenes import Ask, Script
from epochfence.testing.virtual_time import VirtualTimeLoop
from tests.support.providers import formats
from tests.support.providers.rules import RULES, Call, Said, changed_before_a_reply


class ProviderDownError(Exception):
    """Raised by a script: the provider answers with HTTP 503."""


class Provider:
    """The path of a request begins with the provider's name. Its tools choose the script."""

    def __init__(self) -> None:
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.provider = self
        self._numbers = count()
        self.forget()
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def url(self, provider: str) -> str:
        return f"http://127.0.0.1:{self._server.server_port}/{provider}"

    def forget(self) -> None:
        self.requests: list[list[Said]] = []
        self.refusals: list[str] = []
        self.reused_id: str | None = None  # if set, every tool call gets this id
        self._scripts: dict[frozenset[str], Script] = {}
        self._answered: dict[str, list[Said]] = {}

    def follow(self, script: Script, tools: Iterable[str]) -> None:
        """From now on, the script replies to a model that has these tools, apart from those for handoffs."""
        self._scripts[frozenset(tools)] = script

    def answer(self, path: str, request: dict) -> tuple[int, Any]:
        provider, form = path.split("/")[1], _format_of(path)
        history = form.history(request)
        self.requests.append(history)
        broken = [rule(history) for rule in RULES[provider]] + [changed_before_a_reply(history, self._answered)]
        if refusal := next(filter(None, broken), None):
            self.refusals.append(refusal)
            return 400, _error(400, refusal)
        script = self._scripts[frozenset(name for name in form.tools(request) if not name.startswith("transfer_to"))]
        try:
            said = self._reply(script, history)
        except ProviderDownError:
            return 503, _error(503, "overloaded")
        self._answered[said.token] = history
        return 200, form.reply(request, said, streams=request.get("stream") or "stream" in path)

    def _reply(self, script: Script, history: list[Said]) -> Said:
        answers, texts = ([said.text for said in history if said.role == role] for role in ("tool", "user"))
        reply = script.reply(answers, texts)
        tokens = (f"t{number:08}" for number in self._numbers)
        token = next(tokens)
        if isinstance(reply, str):
            return Said("model", f"{reply} {token}", token=token)
        asks = [reply] if isinstance(reply, Ask) else reply
        calls = [Call(self.reused_id or next(tokens), ask.tool, ask.arguments) for ask in asks]
        return Said("model", f"One moment. {token}", calls, token=token)


def _format_of(path: str) -> Any:
    if "chat/completions" in path:
        return formats.ChatCompletions()
    if "responses" in path:
        return formats.Responses()
    return formats.Messages() if "messages" in path else formats.GenerateContent()


def _error(code: int, message: str) -> dict:
    return {"type": "error", "error": {"type": "invalid_request_error", "code": code, "message": message}}


class _Handler(BaseHTTPRequestHandler):
    """It closes each connection, so an open socket of a client is a request under way."""

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        status, body = self.server.provider.answer(self.path, request)
        kind, text = "application/json", json.dumps(body)
        if isinstance(body, list):
            names = [f"event: {event['type']}\n" if "type" in event else "" for event in body]
            events = [f"{name}data: {json.dumps(event)}\n\n" for name, event in zip(names, body, strict=True)]
            kind, text = "text/event-stream", "".join(events)
        self.send_response(status)
        self.send_header("content-type", kind)
        self.send_header("content-length", str(len(text)))
        self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def clock_waits_for_sockets() -> Iterator[None]:
    """In this block, virtual time stands still while a request is under way. A loop has one socket of its own."""
    for_threads = VirtualTimeLoop.waits_for_threads.fget
    waits = property(lambda loop: for_threads(loop) or len(loop._selector.get_map()) > 1)

    async def in_a_known_thread(function: Any, *args: Any, **options: Any) -> Any:
        return await asyncio.to_thread(function, *args)

    with (
        patch.object(VirtualTimeLoop, "waits_for_threads", waits),
        patch("anyio.to_thread.run_sync", in_a_known_thread),
    ):
        yield
