"""Tracks in-flight JSON-RPC requests, and matches a server's messages to them.

Each hop in the proxy (the HTTP listener, the daemon's session, the HTTP client for the upstream server) keeps an
`OpenRequests` table with its own subclass of `OpenRequest`.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from epochfence.mcp_proxy.transport.messages import REQUEST_KEY, Message, id_text, is_id, object_in

_SUBSCRIPTION_KEY: Final = "io.modelcontextprotocol/subscriptionId"
"""The `_meta` key in a subscription's messages that holds the id of the subscribing request."""


@dataclass(eq=False, kw_only=True)
class OpenRequest:
    """A request awaiting its response. The id and progress token are the ones sent to the server."""

    number: Any
    method: str
    progress_token: Any = None


@dataclass(eq=False, kw_only=True)
class RenamedRequest(OpenRequest):
    """A request forwarded under a new id, because the client's id may already be in use."""

    client_number: Any
    client_token: Any

    def for_server(self, request: Message) -> Message:
        """Copy the client's request, substituting the server-side id and progress token."""
        renamed = request | {"id": self.number}
        if self.progress_token != self.client_token:
            meta = request["params"]["_meta"] | {"progressToken": self.progress_token}
            renamed["params"] = request["params"] | {"_meta": meta}
        return renamed

    def for_client(self, message: Message) -> Message:
        """Copy a server message related to this request, restoring the client's id and progress token."""
        message = dict(message)
        part = "params"
        if "method" not in message:
            message["id"] = self.client_number
            part = "result"
        values = dict(object_in(message, part))
        if self.progress_token is not None and values.get("progressToken") == self.progress_token:
            values["progressToken"] = self.client_token
        if object_in(values, "_meta").get(_SUBSCRIPTION_KEY) == self.number:
            values["_meta"] = values["_meta"] | {_SUBSCRIPTION_KEY: self.client_number}
        if values:
            message[part] = values
        return message


Entry = TypeVar("Entry", bound=OpenRequest)


class OpenRequests(Generic[Entry]):
    """The open requests on one connection, oldest first. The ids 1, 1.0 and "1" are treated as equal."""

    def __init__(self) -> None:
        self._by_id: dict[str, Entry] = {}

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._by_id.values())

    def __len__(self) -> int:
        return len(self._by_id)

    def add(self, request: Entry) -> None:
        """Add a request as the newest entry, replacing any with the same id."""
        self.pop(request.number)
        self._by_id[id_text(request.number)] = request

    def get(self, request_id: object) -> Entry | None:
        return None if not is_id(request_id) else self._by_id.get(id_text(request_id))

    def pop(self, request_id: object) -> Entry | None:
        return None if not is_id(request_id) else self._by_id.pop(id_text(request_id), None)

    def pop_all(self) -> list[Entry]:
        requests = list(self)
        self._by_id.clear()
        return requests

    def about(self, message: Message) -> Entry | None:
        """Find the request that a server message refers to by response id, progress token or `_meta` key."""
        if "method" not in message:
            return self.get(message.get("id"))
        params = object_in(message, "params")
        token = params.get("progressToken")
        if token is not None:
            newest_first = reversed(self._by_id.values())
            return next((request for request in newest_first if request.progress_token == token), None)
        meta = object_in(params, "_meta")
        return self.get(meta.get(REQUEST_KEY, meta.get(_SUBSCRIPTION_KEY)))


def names_a_request(message: Message) -> bool:
    """Return whether a server message identifies its request. Over stdio, logs and server-initiated requests do not."""
    params = object_in(message, "params")
    meta = object_in(params, "_meta")
    return "method" not in message or "progressToken" in params or REQUEST_KEY in meta or _SUBSCRIPTION_KEY in meta


def remove_request_key(message: Message) -> None:
    """Remove the internal request id that `UrlServer` adds to log messages, before a client sees it."""
    params = object_in(message, "params")
    meta = object_in(params, "_meta")
    if REQUEST_KEY in meta:
        del meta[REQUEST_KEY]
        if not meta:
            del params["_meta"]


def progress_token_of(request: Message) -> Any:
    return object_in(object_in(request, "params"), "_meta").get("progressToken")
