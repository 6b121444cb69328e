"""The table of the requests that a server has got and not answered. It says which request a server's message is about.

Each part that stands between a client and a server has such a table, with its own kind of entry: a session, both kinds
of clients behind `--listen`, and a link to a URL.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from epochfence.mcp_proxy.transport.messages import REQUEST_KEY, Message, id_text, is_id, object_in

_SUBSCRIPTION_KEY: Final = "io.modelcontextprotocol/subscriptionId"
"""A key in `_meta` of each message of a subscription: the id of the request that has begun the subscription."""


@dataclass(eq=False, kw_only=True)
class OpenRequest:
    """A request without an answer. `number` is its id. The id and the token are those that the server has got."""

    number: Any
    method: str
    progress_token: Any = None


@dataclass(eq=False, kw_only=True)
class RenamedRequest(OpenRequest):
    """A request that the server has got with another id, because the client's id may be in use already."""

    client_number: Any
    client_token: Any

    def for_server(self, request: Message) -> Message:
        """The client's request, with the id and the progress token that the server gets."""
        renamed = request | {"id": self.number}
        if self.progress_token != self.client_token:
            meta = request["params"]["_meta"] | {"progressToken": self.progress_token}
            renamed["params"] = request["params"] | {"_meta": meta}
        return renamed

    def for_client(self, message: Message) -> Message:
        """A server's message about this request, with the client's own id and progress token."""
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
    """The open requests of one connection, oldest first. The ids 1, 1.0 and "1" name the same request."""

    def __init__(self) -> None:
        self._by_id: dict[str, Entry] = {}

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._by_id.values())

    def __len__(self) -> int:
        return len(self._by_id)

    def add(self, request: Entry) -> None:
        """Enter a request. It takes the place of an earlier request with its id."""
        self.pop(request.number)
        self._by_id[id_text(request.number)] = request

    def get(self, request_id: object) -> Entry | None:
        """The open request with this id. None if there is none, or if the value cannot be an id."""
        return None if not is_id(request_id) else self._by_id.get(id_text(request_id))

    def pop(self, request_id: object) -> Entry | None:
        """Remove the request with this id, and return it. None if it is not open."""
        return None if not is_id(request_id) else self._by_id.pop(id_text(request_id), None)

    def pop_all(self) -> list[Entry]:
        """Remove all requests, and return them."""
        requests = list(self)
        self._by_id.clear()
        return requests

    def about(self, message: Message) -> Entry | None:
        """The open request that a server's message names: as its answer, its progress, or by a key in `_meta`."""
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
    """Whether a server's message says which request it is about. Over stdio, logs and questions do not say it."""
    params = object_in(message, "params")
    meta = object_in(params, "_meta")
    return "method" not in message or "progressToken" in params or REQUEST_KEY in meta or _SUBSCRIPTION_KEY in meta


def remove_request_key(message: Message) -> None:
    """Remove the id of its request from a log message. The link to a URL has put it there, and no client gets it."""
    params = object_in(message, "params")
    meta = object_in(params, "_meta")
    if REQUEST_KEY in meta:
        del meta[REQUEST_KEY]
        if not meta:
            del params["_meta"]


def progress_token_of(request: Message) -> Any:
    """The token with which a request asks for progress. None if it asks for none."""
    return object_in(object_in(request, "params"), "_meta").get("progressToken")
