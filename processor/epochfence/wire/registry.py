"""A Confluent Schema Registry client that waits out outages.

An outage must never look like "no such schema", or a valid event would be permanently rejected as UNDECODABLE. Lookups
therefore log and retry until the registry responds or the process shuts down.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import SplitResult, unquote, urlsplit

from epochfence.errors import ClusterError, UsageError, extra
from epochfence.system.backoff import backoff_delays
from epochfence.system.bounded_dict import BoundedDict

if TYPE_CHECKING:
    from confluent_kafka.schema_registry import SchemaRegistryClient

MAX_SCHEMA_ID = (1 << 31) - 1
"""Ids outside the positive int32 range are not requested, because registries respond to them inconsistently."""
MAX_CACHED = 4096
_NO_SUCH_SCHEMA = (404, 40403)
"""HTTP status and API error code. A 404 without this code means that the URL does not point to a registry."""
_STOP_POLL_INTERVAL_S = 0.05


class _SchemaResponse(NamedTuple):
    exists: bool = False
    avro_text: str | None = None
    retry_reason: str | None = None


class Registry:
    """Fetches and registers schemas. Schema ids are immutable, so hits are cached."""

    def __init__(
        self,
        url: str,
        should_stop: Callable[[], bool],
        log: Callable[[str], None],
        *,
        timeout_ms: int = 5_000,
        initial_backoff_ms: int = 100,
        max_backoff_ms: int = 5_000,
    ) -> None:
        """Create a client for one URL or a comma-separated list.

        The first URL's credentials apply to all and never appear in messages. `log` receives one line per retry.
        `timeout_ms` applies separately to connecting and reading. Raises UsageError if a URL is invalid or the
        `registry` extra is not installed.
        """
        addresses = _parse_urls(url)
        self._display_url = ", ".join(_strip_credentials(address) for address in addresses)
        self._should_stop = should_stop
        self._log = log
        self._initial_backoff_ms = initial_backoff_ms
        self._max_backoff_ms = max_backoff_ms
        self._schemas_by_id: BoundedDict[int, str | None] = BoundedDict(MAX_CACHED)
        self._client = _open_client(addresses, timeout_ms)

    def fetch_schema(self, schema_id: int) -> str | None:
        """Return the schema's JSON text, or None if it does not exist, is not Avro, or references other schemas.

        Raises ClusterError if shutdown is requested before the registry responds.
        """
        if not 1 <= schema_id <= MAX_SCHEMA_ID:
            return None
        if schema_id in self._schemas_by_id:
            return self._schemas_by_id[schema_id]
        for wait_ms in backoff_delays(self._initial_backoff_ms, self._max_backoff_ms):
            exists, avro_text, retry_reason = self._request_schema(schema_id)
            if retry_reason is None:
                break
            self._log(f"the schema registry at {self._display_url} {retry_reason}; waiting for schema {schema_id}")
            self._sleep_unless_stopped(schema_id, wait_ms)
        if exists:  # a missing id may still be registered later
            self._schemas_by_id[schema_id] = avro_text
        return avro_text

    def register(self, subject: str, text: str) -> int:
        """Return the schema's id, registering it if new. Raises UsageError if rejected, ClusterError in an outage."""
        from confluent_kafka.schema_registry import Schema, SchemaRegistryError

        schema = Schema(text, "AVRO")
        error_prefix = f"could not register {subject}: the schema registry at {self._display_url}"
        try:
            # Look it up first, so that read-only credentials work for an existing schema.
            with suppress(SchemaRegistryError):
                if (existing_id := self._client.lookup_schema(subject, schema).schema_id) is not None:
                    return int(existing_id)
            return int(self._client.register_schema(subject, schema))
        except SchemaRegistryError as error:
            error_class = UsageError if error.http_status_code < 500 else ClusterError
            raise error_class(f"{error_prefix} {_describe_status(error.http_status_code)}") from None
        except Exception as error:  # noqa: BLE001 - any HTTP client error means "unavailable"
            raise ClusterError(f"{error_prefix} does not answer ({type(error).__name__})") from None

    def close(self) -> None:
        """Safe to call twice."""
        # close() was added in confluent-kafka 2.16.
        if hasattr(self._client, "close"):
            self._client.close()

    def _request_schema(self, schema_id: int) -> _SchemaResponse:
        from confluent_kafka.schema_registry import SchemaRegistryError

        # Otherwise the client would cache a response that has no schema and return it forever.
        self._client.clear_caches()  # type: ignore[no-untyped-call]
        try:
            schema = self._client.get_schema(schema_id)
        except SchemaRegistryError as error:
            if (error.http_status_code, error.error_code) == _NO_SUCH_SCHEMA:
                return _SchemaResponse(exists=False)
            return _SchemaResponse(retry_reason=_describe_status(error.http_status_code))
        except Exception as error:  # noqa: BLE001 - any HTTP client error means "unavailable"
            return _SchemaResponse(retry_reason=f"does not answer ({type(error).__name__})")
        if schema.schema_type not in (None, "AVRO") or schema.references:
            return _SchemaResponse(exists=True, avro_text=None)
        if not isinstance(schema.schema_str, str):
            return _SchemaResponse(retry_reason="answers without a schema")
        return _SchemaResponse(exists=True, avro_text=schema.schema_str)

    def _sleep_unless_stopped(self, schema_id: int, wait_ms: int) -> None:
        deadline = time.monotonic() + wait_ms / 1000
        while True:
            if self._should_stop():
                raise ClusterError(
                    f"stopped while waiting for schema {schema_id} from the schema registry at {self._display_url}"
                )
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                return
            time.sleep(min(remaining_s, _STOP_POLL_INTERVAL_S))


def _open_client(addresses: list[SplitResult], timeout_ms: int) -> "SchemaRegistryClient":
    with extra("registry", is_usage_error=True):
        from confluent_kafka.schema_registry import SchemaRegistryClient
    options: dict[str, object] = {
        "url": ",".join(_strip_credentials(address) for address in addresses),
        # Without a timeout, a hung registry would block the partition forever.
        "timeout": timeout_ms / 1000,
        # Registry does the retrying, because the client's own retries would ignore shutdown.
        "max.retries": 0,
    }
    if addresses[0].username is not None:
        # Keep credentials out of the URL, which the HTTP client logs.
        options["basic.auth.user.info"] = f"{unquote(addresses[0].username)}:{unquote(addresses[0].password or '')}"
    return SchemaRegistryClient(options)


def _parse_urls(url: str) -> list[SplitResult]:
    """Parse a comma-separated list. The error omits the input, which may contain a password."""
    try:
        addresses = [urlsplit(raw_url.strip()) for raw_url in url.split(",")]
        # Any port will do. It is read only because that raises ValueError for an invalid one.
        is_valid = all(
            address.scheme in ("http", "https") and address.hostname and (address.port or 1) for address in addresses
        )
    except ValueError:
        is_valid = False
    if not is_valid:
        raise UsageError(
            "schema_registry_url is not a valid URL: write http://host:port or https://host:port, with its path"
        )
    return addresses


def _strip_credentials(address: SplitResult) -> str:
    return address._replace(netloc=address.netloc.rpartition("@")[2], query="", fragment="").geturl()


def _describe_status(status: int) -> str:
    hint = ""
    if status in (401, 403):
        hint = " (check the user and password in schema_registry_url)"
    elif status == 404:
        hint = " but not as a registry does (check the path in schema_registry_url)"
    return f"answers HTTP {status}{hint}"
