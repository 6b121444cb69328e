"""Tracks in-flight JSON-RPC requests, and matches a server's messages to them.

Each hop in the proxy (the HTTP listener, the daemon's session, the HTTP client for the upstream server) keeps an
`OpenRequests` table with its own subclass of `OpenRequest`.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from epochfence.mcp_proxy.transport import messages as rpc
from epochfence.mcp_proxy.transport.messages import RpcMessage, get_object

_SUBSCRIPTION_KEY: Final = "io.modelcontextprotocol/subscriptionId"
"""The `_meta` key in a subscription's messages that holds the id of the subscribing request."""


@dataclass(eq=False, kw_only=True)
class OpenRequest:
    """A request awaiting its response. The id and progress token are the ones sent to the server."""

    request_id: Any
    method: str
    progress_token: Any = None


@dataclass(eq=False, kw_only=True)
class RemappedRequest(OpenRequest):
    """A request forwarded under a new id, because the client's id may already be in use."""

    client_request_id: Any
    client_progress_token: Any

    def remap_for_server(self, request: RpcMessage) -> RpcMessage:
        remapped = request | {"id": self.request_id}
        if self.progress_token != self.client_progress_token:
            meta = request["params"]["_meta"] | {"progressToken": self.progress_token}
            remapped["params"] = request["params"] | {"_meta": meta}
        return remapped

    def remap_for_client(self, message: RpcMessage) -> RpcMessage:
        """Copy a server message related to this request, restoring the client's id and progress token."""
        message = dict(message)
        payload_key = "params"
        if "method" not in message:
            message["id"] = self.client_request_id
            payload_key = "result"
        payload = dict(get_object(message, payload_key))
        if self.progress_token is not None and payload.get("progressToken") == self.progress_token:
            payload["progressToken"] = self.client_progress_token
        if get_object(payload, "_meta").get(_SUBSCRIPTION_KEY) == self.request_id:
            payload["_meta"] = payload["_meta"] | {_SUBSCRIPTION_KEY: self.client_request_id}
        if payload:
            message[payload_key] = payload
        return message


RequestT = TypeVar("RequestT", bound=OpenRequest)


class OpenRequests(Generic[RequestT]):
    """The open requests on one connection, oldest first. The ids 1, 1.0 and "1" are treated as equal."""

    def __init__(self) -> None:
        self._by_id: dict[str, RequestT] = {}

    def __iter__(self) -> Iterator[RequestT]:
        return iter(self._by_id.values())

    def __len__(self) -> int:
        return len(self._by_id)

    def add(self, request: RequestT) -> None:
        self.pop(request.request_id)
        self._by_id[rpc.normalize_id(request.request_id)] = request

    def get(self, request_id: object) -> RequestT | None:
        return self._by_id.get(rpc.normalize_id(request_id)) if rpc.is_valid_id(request_id) else None

    def pop(self, request_id: object) -> RequestT | None:
        return self._by_id.pop(rpc.normalize_id(request_id), None) if rpc.is_valid_id(request_id) else None

    def pop_all(self) -> list[RequestT]:
        requests = list(self)
        self._by_id.clear()
        return requests

    def find_related(self, message: RpcMessage) -> RequestT | None:
        """Find the request that a server message refers to by response id, progress token or `_meta` key."""
        if "method" not in message:
            return self.get(message.get("id"))
        params = get_object(message, "params")
        token = params.get("progressToken")
        if token is not None:
            newest_first = reversed(self._by_id.values())
            return next((request for request in newest_first if request.progress_token == token), None)
        meta = get_object(params, "_meta")
        return self.get(meta.get(rpc.RELATED_REQUEST_KEY, meta.get(_SUBSCRIPTION_KEY)))


def has_request_reference(message: RpcMessage) -> bool:
    """Return whether a server message identifies its request. Over stdio, logs and server-initiated requests do not."""
    params = get_object(message, "params")
    meta = get_object(params, "_meta")
    is_response = "method" not in message
    return is_response or "progressToken" in params or rpc.RELATED_REQUEST_KEY in meta or _SUBSCRIPTION_KEY in meta


def strip_related_request_key(message: RpcMessage) -> None:
    """Remove the internal request id that `UrlServer` adds to log messages, before a client sees it."""
    params = get_object(message, "params")
    meta = get_object(params, "_meta")
    if rpc.RELATED_REQUEST_KEY in meta:
        del meta[rpc.RELATED_REQUEST_KEY]
        if not meta:
            del params["_meta"]


def get_progress_token(request: RpcMessage) -> Any:
    return get_object(get_object(request, "params"), "_meta").get("progressToken")
