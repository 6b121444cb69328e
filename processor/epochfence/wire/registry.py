"""Finds schemas by their id in a registry with the Confluent API. Only values in Confluent's framing need it.

If the registry does not answer, that does not mean "no such schema", because then a short outage would make a value
UNDECODABLE for ever. So a lookup waits, and reports it, until the registry answers or the process must stop.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, unquote, urlsplit

from epochfence.errors import ClusterError, UsageError, install_command
from epochfence.system.backoff import backoffs
from epochfence.system.bounded_dict import BoundedDict

if TYPE_CHECKING:
    from confluent_kafka.schema_registry import SchemaRegistryClient

MAX_SCHEMA_ID = (1 << 31) - 1
"""Ids are positive 32-bit numbers. Others are not looked up, because registries answer them in different ways."""
MAX_CACHED = 4096
_NO_SUCH_SCHEMA = (404, 40403)
"""HTTP status and error code of the API. A 404 without the code comes from another server at a wrong address."""
_STOP_CHECK_S = 0.05


class Registry:
    """Looks up schemas. It keeps those that it has found, because an id never changes its meaning."""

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
        """`url` has one address, or several with commas.

        The user and password of the first address apply to all, and never appear in a message. `stop` says that the
        process must stop. `log` gets a line for each wait. A wait doubles from `first_wait_ms` to `longest_wait_ms`.
        `timeout_ms` limits each step of a request (connect, read). Raises UsageError if the url is wrong, or if the
        extra `registry` is not installed.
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
        """The Avro schema with this id as JSON text, or None if the registry has no such schema.

        None also means that it is another type of schema, or refers to other schemas. Its values are UNDECODABLE, so a
        writer must register one complete schema. Raises ClusterError if the process must stop before the registry
        answers.
        """
        if not 1 <= schema_id <= MAX_SCHEMA_ID:
            return None
        if schema_id in self._known:
            return self._known[schema_id]
        for wait_ms in backoffs(self._first_wait_ms, self._longest_wait_ms):
            found, text, why = self._ask(schema_id)
            if why is None:
                break
            self._log(f"the schema registry at {self._shown} {why}; schema {schema_id} is waited for")
            self._wait(schema_id, wait_ms)
        if found:
            self._keep(schema_id, text)
        return text

    def register(self, subject: str, text: str) -> int:
        """Register an Avro schema, unless the subject has it already, and return its id.

        Raises UsageError if the registry refuses it, and ClusterError if it does not answer.
        """
        from confluent_kafka.schema_registry import Schema, SchemaRegistryError

        schema, said = Schema(text, "AVRO"), f"could not register {subject}: the schema registry at {self._shown}"
        try:
            with suppress(SchemaRegistryError):  # a user who may only read can use a schema that is there
                if (known := self._client.lookup_schema(subject, schema).schema_id) is not None:
                    return int(known)
            return int(self._client.register_schema(subject, schema))
        except SchemaRegistryError as error:
            status = error.http_status_code
            raise (UsageError if status < 500 else ClusterError)(
                f"{said} answers HTTP {status}{_hint(status)}"
            ) from None
        except Exception as error:  # noqa: BLE001 - after any error of the HTTP client there is no answer
            raise ClusterError(f"{said} does not answer ({type(error).__name__})") from None

    def close(self) -> None:
        """Close the connections. A second call does nothing."""
        if hasattr(self._client, "close"):  # confluent-kafka has it from 2.16 on
            self._client.close()

    def _ask(self, schema_id: int) -> tuple[bool, str | None, str | None]:
        """Send one request. Returns whether the id exists, its Avro text, and the reason if there was no answer."""
        from confluent_kafka.schema_registry import SchemaRegistryError

        # The client would store an answer without a schema and repeat it for ever.
        self._client.clear_caches()  # type: ignore[no-untyped-call]
        try:
            schema = self._client.get_schema(schema_id)
        except SchemaRegistryError as error:
            if (error.http_status_code, error.error_code) == _NO_SUCH_SCHEMA:
                return False, None, None
            return False, None, f"answers HTTP {error.http_status_code}{_hint(error.http_status_code)}"
        except Exception as error:  # noqa: BLE001 - after any error of the HTTP client there is no answer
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
        raise UsageError(f"a schema registry needs the extra `registry`: {install_command('registry')}") from None
    options: dict[str, object] = {
        "url": ",".join(_without_credentials(part) for part in parts),
        # In seconds. Without it a registry that accepts a connection and never answers would block a partition for
        # ever.
        "timeout": timeout_ms / 1000,
        # This class waits itself, because the client would not notice a request to stop.
        "max.retries": 0,
    }
    if parts[0].username is not None:
        # Not in the url, because the HTTP client logs it.
        options["basic.auth.user.info"] = f"{unquote(parts[0].username)}:{unquote(parts[0].password or '')}"
    return SchemaRegistryClient(options)


def _split(url: str) -> list[SplitResult]:
    """The addresses in `url`. The UsageError does not contain the url, because it may hold a password."""
    try:
        parts = [urlsplit(one.strip()) for one in url.split(",")]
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
