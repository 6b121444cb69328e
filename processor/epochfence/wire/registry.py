"""A Confluent Schema Registry client that waits out outages.

An outage must never look like "no such schema", or a valid event would be permanently rejected as UNDECODABLE. Lookups
therefore log and retry until the registry responds or the process shuts down.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, unquote, urlsplit

from epochfence.errors import ClusterError, UsageError, format_install_command
from epochfence.system.backoff import backoff_delays
from epochfence.system.bounded_dict import BoundedDict

if TYPE_CHECKING:
    from confluent_kafka.schema_registry import SchemaRegistryClient

MAX_SCHEMA_ID = (1 << 31) - 1
"""Ids outside the positive int32 range are not requested, because registries respond to them inconsistently."""
MAX_CACHED = 4096
_NO_SUCH_SCHEMA = (404, 40403)
"""HTTP status and API error code. A 404 without this code means that the URL does not point to a registry."""
_STOP_CHECK_S = 0.05


class Registry:
    """Fetches and registers schemas. Schema ids are immutable, so hits are cached."""

    def __init__(
        self,
        url: str,
        stop: Callable[[], bool],
        log: Callable[[str], None],
        *,
        timeout_ms: int = 5_000,
        first_wait_ms: int = 100,
        longest_wait_ms: int = 5_000,
    ) -> None:
        """Create a client for one URL or a comma-separated list.

        The first URL's credentials apply to all and never appear in messages. `log` receives one line per retry.
        `timeout_ms` applies separately to connecting and reading. Raises UsageError if a URL is invalid or the
        `registry` extra is not installed.
        """
        parts = _split(url)
        self._shown = ", ".join(_without_credentials(part) for part in parts)
        self._stop = stop
        self._log = log
        self._first_wait_ms = first_wait_ms
        self._longest_wait_ms = longest_wait_ms
        self._known: BoundedDict[int, str | None] = BoundedDict(MAX_CACHED)
        self._client = _open_client(parts, timeout_ms)

    def schema_by_id(self, schema_id: int) -> str | None:
        """Return the schema's JSON text, or None if it does not exist, is not Avro, or references other schemas.

        Raises ClusterError if shutdown is requested before the registry responds.
        """
        if not 1 <= schema_id <= MAX_SCHEMA_ID:
            return None
        if schema_id in self._known:
            return self._known[schema_id]
        for wait_ms in backoff_delays(self._first_wait_ms, self._longest_wait_ms):
            found, text, why = self._ask(schema_id)
            if why is None:
                break
            self._log(f"the schema registry at {self._shown} {why}; schema {schema_id} is waited for")
            self._wait(schema_id, wait_ms)
        if found:
            self._keep(schema_id, text)
        return text

    def register(self, subject: str, text: str) -> int:
        """Return the schema's id under `subject`, registering it if necessary.

        Raises UsageError if the registry rejects it, and ClusterError if the registry is unavailable.
        """
        from confluent_kafka.schema_registry import Schema, SchemaRegistryError

        schema, said = Schema(text, "AVRO"), f"could not register {subject}: the schema registry at {self._shown}"
        try:
            # Look it up first, so that read-only credentials work for an existing schema.
            with suppress(SchemaRegistryError):
                if (known := self._client.lookup_schema(subject, schema).schema_id) is not None:
                    return int(known)
            return int(self._client.register_schema(subject, schema))
        except SchemaRegistryError as error:
            status = error.http_status_code
            raise (UsageError if status < 500 else ClusterError)(
                f"{said} answers HTTP {status}{_hint(status)}"
            ) from None
        except Exception as error:  # noqa: BLE001 - any HTTP client error means "unavailable"
            raise ClusterError(f"{said} does not answer ({type(error).__name__})") from None

    def close(self) -> None:
        """Close the connections. Safe to call twice."""
        # close() was added in confluent-kafka 2.16.
        if hasattr(self._client, "close"):
            self._client.close()

    def _ask(self, schema_id: int) -> tuple[bool, str | None, str | None]:
        """Make one attempt and return `(exists, avro_text, failure)`. A failure message means "retry"."""
        from confluent_kafka.schema_registry import SchemaRegistryError

        # Otherwise the client would cache a response that has no schema and return it forever.
        self._client.clear_caches()  # type: ignore[no-untyped-call]
        try:
            schema = self._client.get_schema(schema_id)
        except SchemaRegistryError as error:
            if (error.http_status_code, error.error_code) == _NO_SUCH_SCHEMA:
                return False, None, None
            return False, None, f"answers HTTP {error.http_status_code}{_hint(error.http_status_code)}"
        except Exception as error:  # noqa: BLE001 - any HTTP client error means "unavailable"
            return False, None, f"does not answer ({type(error).__name__})"
        if schema.schema_type not in (None, "AVRO") or schema.references:
            return True, None, None
        if not isinstance(schema.schema_str, str):
            return False, None, "answers without a schema"
        return True, schema.schema_str, None

    def _keep(self, schema_id: int, text: str | None) -> None:
        self._known[schema_id] = text

    def _wait(self, schema_id: int, wait_ms: int) -> None:
        until = time.monotonic() + wait_ms / 1000
        while True:
            if self._stop():
                raise ClusterError(
                    f"stopped while waiting for schema {schema_id} from the schema registry at {self._shown}"
                )
            left = until - time.monotonic()
            if left <= 0:
                return
            time.sleep(min(left, _STOP_CHECK_S))


def _open_client(parts: list[SplitResult], timeout_ms: int) -> "SchemaRegistryClient":
    try:
        from confluent_kafka.schema_registry import SchemaRegistryClient
    except ImportError:
        raise UsageError(
            f"a schema registry needs the extra `registry`: {format_install_command('registry')}"
        ) from None
    options: dict[str, object] = {
        "url": ",".join(_without_credentials(part) for part in parts),
        # Without a timeout, a hung registry would block the partition forever.
        "timeout": timeout_ms / 1000,
        # Registry does the retrying, because the client's own retries would ignore shutdown.
        "max.retries": 0,
    }
    if parts[0].username is not None:
        # Keep credentials out of the URL, which the HTTP client logs.
        options["basic.auth.user.info"] = f"{unquote(parts[0].username)}:{unquote(parts[0].password or '')}"
    return SchemaRegistryClient(options)


def _split(url: str) -> list[SplitResult]:
    """Parse a comma-separated list. The error omits the input, which may contain a password."""
    try:
        parts = [urlsplit(one.strip()) for one in url.split(",")]
        # Reading .port raises ValueError for an invalid port.
        good = all(part.scheme in ("http", "https") and part.hostname and (part.port or 1) for part in parts)
    except ValueError:
        good = False
    if not good:
        raise UsageError("schema_registry_url is not a url: give http://host:port or https://host:port, with its path")
    return parts


def _without_credentials(part: SplitResult) -> str:
    return part._replace(netloc=part.netloc.rpartition("@")[2], query="", fragment="").geturl()


def _hint(status: int) -> str:
    match status:
        case 401 | 403:
            return " (check the user and password in schema_registry_url)"
        case 404:
            return " but not as a registry does (check the path in schema_registry_url)"
        case _:
            return ""
