"""Serialize and restore the HTTP or gRPC response attached to a logged exception.

Handler code such as `error.response.status_code` must also work when a retry re-raises the exception from the log. The
status, body and a few headers are stored. Only the method is stored from the request, since its URL and headers may
hold credentials. Libraries come from `sys.modules`, where the exception's class has already loaded them.
"""

import io
import json
import sys
from collections.abc import Mapping
from contextlib import suppress
from email.message import Message
from types import SimpleNamespace
from typing import Any

from epochfence.agents.tool_errors.masking import Mask, filter_safe_headers, get_attributes
from epochfence.clients.tool_errors.responses import extract_http_response, find_status, find_text, iter_attributes
from epochfence.system.introspection import get_mro_names, get_top_package

_MAX_BODY_LENGTH = 16_384


class StoredMapping(dict[str, Any]):
    """A case-insensitive dict with attribute access, which substitutes for headers or an SDK's record type."""

    def __missing__(self, key: str) -> Any:
        return {name.lower(): value for name, value in self.items()}[key.lower()]

    def __contains__(self, key: object) -> bool:
        return str(key).lower() in map(str.lower, self)

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(f"the log does not have the field {name!r} of this error")
        return StoredMapping(self[name]) if isinstance(self[name], dict) else self[name]

    def get(self, key: str, default: Any = None) -> Any:
        with suppress(KeyError):
            return self[key]
        return default


class StoredResponse(StoredMapping):
    """A generic substitute for an SDK's response. Its items are the JSON body or, for httplib2, the headers."""

    def __init__(self, stored: dict[str, Any]) -> None:
        self.status = self.status_code = stored["status"]
        self.reason = stored["reason"]
        self.headers = StoredMapping(stored["headers"])
        self.text = stored["body"]
        self.content = self.text.encode()
        with suppress(ValueError, TypeError):
            self.data = self.headers if stored["library"] == "httplib2" else self.json()
            self.update(self.data)

    def __bool__(self) -> bool:
        return True

    def json(self) -> Any:
        return json.loads(self.text)


def serialize_response(error: BaseException, mask: Mask | None) -> dict[str, Any] | None:
    """Return the error's response as JSON, if any. `mask` redacts the reason, headers and body; None omits them."""
    summary = extract_http_response(error)
    attributes = get_attributes(error)
    field = next((name for name in ("response", "resp") if find_status(attributes.get(name))), "")
    response = attributes.get(field)
    if summary is None and response is None:
        return None
    library = get_top_package(type(response))
    stored: dict[str, Any] = {"field": field, "library": library, "status": find_status(response)}
    stored |= {"method": "", "grpc": "", "reason": "", "headers": {}, "body": ""}
    if summary is not None:
        stored |= {"status": stored["status"] or summary.status, "method": summary.method, "grpc": summary.grpc_code}
    if mask is None:
        return stored
    with suppress(Exception):  # such as a streamed body that was not read
        stored["reason"] = mask.apply(find_text(response, "reason"))
        stored["headers"] = mask.apply(filter_safe_headers(mask.headers or getattr(response, "headers", {})))
        body = _read_body(response) or ("" if summary is None else summary.read_body())
        if len(body) <= _MAX_BODY_LENGTH:
            stored["body"] = mask.apply(body.encode(errors="replace").decode())
    return stored


def _read_body(response: object) -> str:
    parsed = next(iter_attributes(response, "data"), None)
    return json.dumps(parsed) if isinstance(parsed, Mapping) else find_text(response, "text")


def restore_response(error: Any, stored: dict[str, Any]) -> None:
    """Attach the response to a restored exception, where its library would put it."""
    names = get_mro_names(error)
    if stored["grpc"]:
        _restore_grpc(error, stored)
    elif "urllib.HTTPError" in names:
        _restore_urllib(error, stored)
    elif "botocore.ClientError" in names:
        vars(error).setdefault("response", {"ResponseMetadata": {"HTTPStatusCode": stored["status"]}})
    elif "aiohttp.ClientResponseError" in names:
        error.request_info = SimpleNamespace(method=stored["method"], url="", real_url="", headers={})
    if stored["field"]:
        response = _build_response(stored)
        setattr(error, stored["field"], response)
        if hasattr(response, "request") and "request" not in vars(error):
            error.request = response.request
    elif "headers" not in vars(error):
        vars(error)["headers"] = StoredMapping(stored["headers"])


def _build_response(stored: dict[str, Any]) -> Any:
    library = sys.modules.get(stored["library"])
    if library is None or library.__name__ not in ("httpx", "httpx2", "requests"):
        return StoredResponse(stored)
    request = library.Request(stored["method"], "")
    content = stored["body"].encode()
    if library.__name__ == "requests":
        response = library.Response()
        response.status_code = stored["status"]
        response.reason = stored["reason"]
        response.raw = io.BytesIO(content)
    else:
        response = library.Response(stored["status"], content=content)
    response.headers.update(stored["headers"])
    response.request = request
    response.encoding = "utf-8"
    return response


def _restore_urllib(error: Any, stored: dict[str, Any]) -> None:
    """Reinitialize an HTTPError, which doubles as the file-like response."""
    headers = Message()
    for name, value in stored["headers"].items():
        headers[name] = value
    body = io.BufferedReader(io.BytesIO(stored["body"].encode()))
    url = vars(error).get("url", "")
    reason = vars(error).get("msg", "")
    sys.modules["urllib.error"].HTTPError.__init__(error, url, stored["status"], reason, headers, body)


def _restore_grpc(error: Any, stored: dict[str, Any]) -> None:
    """Restore a gRPC status. The sync client's errors have no public constructor, so set their private state."""
    grpc = sys.modules["grpc"]
    code = grpc.StatusCode[stored["grpc"]]
    if "grpc.AioRpcError" in get_mro_names(error):
        grpc.aio.AioRpcError.__init__(error, code, grpc.aio.Metadata(), grpc.aio.Metadata(), stored["body"])
    else:
        error._state = grpc._channel._RPCState((), (), (), code, stored["body"])
