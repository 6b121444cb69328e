"""The response within a stored error. A handler finds it again where its library puts it.

The log has the status, the body and a few headers. Of the request it has only the method, because a URL or a header
may be a credential. No library is imported: the error's class has loaded its own.
"""

import io
import json
import sys
from collections.abc import Mapping
from contextlib import suppress
from email.message import Message
from types import SimpleNamespace
from typing import Any

from epochfence.agents.values.error_masking import Mask, attributes_of, harmless_headers
from epochfence.clients.tool_errors.responses import http_response_of, status_in, text_at, values_at
from epochfence.clients.tool_errors.table import class_names, package_of

_LONGEST_BODY = 16_384


class StoredMapping(dict[str, Any]):
    """Stands for headers or for an SDK's record. A key may have any case, and is an attribute too."""

    def __missing__(self, key: str) -> Any:
        return {name.lower(): value for name, value in self.items()}[key.lower()]

    def __contains__(self, key: object) -> bool:
        return str(key).lower() in map(str.lower, self)

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(f"the log does not have the field {name!r} of this error")
        return StoredMapping(self[name]) if isinstance(self[name], dict) else self[name]

    def get(self, key: str, default: Any = None) -> Any:
        """The value for the key in any case, or the default."""
        with suppress(KeyError):
            return self[key]
        return default


class StoredResponse(StoredMapping):
    """Stands for the response of another SDK. Its items are the headers for httplib2, and otherwise the JSON body."""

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
        """The parsed body."""
        return json.loads(self.text)


def stored_response(error: BaseException, mask: Mask | None) -> dict[str, Any] | None:
    """The JSON form of the error's response, if it has one. Without a mask it has nothing but the status."""
    facts = http_response_of(error)
    attributes = attributes_of(error)
    field = next((name for name in ("response", "resp") if status_in(attributes.get(name))), "")
    held = attributes.get(field)
    if facts is None and held is None:
        return None
    stored: dict[str, Any] = {"field": field, "library": package_of(type(held)), "status": status_in(held)}
    stored |= {"method": "", "grpc": "", "reason": "", "headers": {}, "body": ""}
    if facts is not None:
        stored |= {"status": stored["status"] or facts.status, "method": facts.method, "grpc": facts.grpc_code}
    if mask is None:
        return stored
    with suppress(Exception):  # such as a streamed body that was not read
        stored["reason"] = mask.apply(text_at(held, "reason"))
        stored["headers"] = mask.apply(harmless_headers(mask.headers or getattr(held, "headers", {})))
        body = _body_of(held) or ("" if facts is None else facts.read_body())
        if len(body) <= _LONGEST_BODY:
            stored["body"] = mask.apply(body.encode(errors="replace").decode())
    return stored


def _body_of(response: object) -> str:
    parsed = next(values_at(response, "data"), None)
    return json.dumps(parsed) if isinstance(parsed, Mapping) else text_at(response, "text")


def restore_response(error: Any, stored: dict[str, Any]) -> None:
    """Give a rebuilt error its response."""
    names = class_names(error)
    if stored["grpc"]:
        _restore_grpc(error, stored)
    elif "urllib.HTTPError" in names:
        _restore_urllib(error, stored)
    elif "botocore.ClientError" in names:
        vars(error).setdefault("response", {"ResponseMetadata": {"HTTPStatusCode": stored["status"]}})
    elif "aiohttp.ClientResponseError" in names:
        error.request_info = SimpleNamespace(method=stored["method"], url="", real_url="", headers={})
    if stored["field"]:
        response = _rebuilt_response(stored)
        setattr(error, stored["field"], response)
        if hasattr(response, "request") and "request" not in vars(error):
            error.request = response.request
    elif "headers" not in vars(error):
        vars(error)["headers"] = StoredMapping(stored["headers"])


def _rebuilt_response(stored: dict[str, Any]) -> Any:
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
    """The error is its own response, and a file."""
    headers = Message()
    for name, value in stored["headers"].items():
        headers[name] = value
    body = io.BufferedReader(io.BytesIO(stored["body"].encode()))
    url = vars(error).get("url", "")
    reason = vars(error).get("msg", "")
    sys.modules["urllib.error"].HTTPError.__init__(error, url, stored["status"], reason, headers, body)


def _restore_grpc(error: Any, stored: dict[str, Any]) -> None:
    """The errors of the blocking client have no public constructor."""
    grpc = sys.modules["grpc"]
    code = grpc.StatusCode[stored["grpc"]]
    if "grpc.AioRpcError" in class_names(error):
        grpc.aio.AioRpcError.__init__(error, code, grpc.aio.Metadata(), grpc.aio.Metadata(), stored["body"])
    else:
        error._state = grpc._channel._RPCState((), (), (), code, stored["body"])
