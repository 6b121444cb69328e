"""The one request of a schema registry that a program makes in a run: a schema by its id, once for each input."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

from epochfence.protocol.events import Event
from epochfence.wire.codec import CONFLUENT_MAGIC, encode_body
from epochfence.wire.data_files import read_schema_text
from epochfence.wire.schemas import EVENT_SCHEMAS, TOPIC_BY_EVENT_CLASS

_IDS = {schema: schema_id for schema_id, schema in enumerate(EVENT_SCHEMAS.values(), 1)}
_TEXTS = {schema_id: read_schema_text(schema) for schema, schema_id in _IDS.items()}


def encode_with_id(event: Event) -> bytes:
    """The event in Confluent's framing."""
    schema = EVENT_SCHEMAS[TOPIC_BY_EVENT_CLASS[type(event)]]
    return CONFLUENT_MAGIC + _IDS[schema].to_bytes(4, "big") + encode_body(schema, event)


class RegistryLookup:
    """The same schemas without a server."""

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        return None

    def by_registry_id(self, schema_id: int) -> str | None:
        return _TEXTS.get(schema_id)


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        schema_id = int(urlsplit(self.path).path.removeprefix("/schemas/ids/"))
        self.send_response(HTTPStatus.OK)
        self.end_headers()
        self.wfile.write(json.dumps({"schema": _TEXTS[schema_id]}).encode())

    def log_message(self, format: str, *arguments: object) -> None:
        pass


@contextmanager
def serving() -> Iterator[str]:
    """The URL of a server on loopback."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
