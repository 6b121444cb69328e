"""A backup's location in S3, Google Cloud Storage or Azure, through obstore.

An error quotes the store's status and code. It never repeats the store's text, which can hold an access key, a session
token or a signed URL. obstore has these two only in its message.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from epochfence.audit.backups.bucket_settings import read_bucket_settings
from epochfence.errors import AccessError, ClusterError, UsageError, extra

if TYPE_CHECKING:
    from obstore.store import ObjectStore, RetryConfig

MAX_OBJECT_BYTES = 256 << 20
_VARIABLE_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
_BUCKET_URL = re.compile(r"(s3|gs|az)://[A-Za-z0-9][A-Za-z0-9._-]*(/[A-Za-z0-9._=-]+)*/?")
_HTTP_STATUS = re.compile(r"status code: (\d{3})")
_ERROR_CODE = re.compile(r"(?:<Code>|\(code: )([A-Za-z][A-Za-z0-9.]{0,60})[<)]")  # the second is of a bulk deletion

_STALL_TIMEOUT_S = 30
_MIN_UPLOAD_BYTES_PER_S = 16_000
_RETRIES: "RetryConfig" = {
    # Bounded by time alone. The backoff has jitter, so obstore's ten retries can be used up within two seconds.
    "max_retries": 1_000,
    "retry_timeout": timedelta(seconds=10),
    "backoff": {"init_backoff": timedelta(seconds=0.2), "max_backoff": timedelta(seconds=2), "base": 3},
}
_MAX_ATTEMPTS = 3
"""obstore does not send a conditional write again after a broken connection. `create_once` makes that safe."""

_TRANSIENT_STATUSES = ("408", "429", "500", "502", "503", "504")
_TRANSIENT_CODES = ("RequestTimeout", "IncompleteBody", "BadDigest", "InternalError", "SlowDown")
_COLD_CODES = ("InvalidObjectState", "BlobArchived")
_REGION_CODES = ("AuthorizationHeaderMalformed", "IllegalLocationConstraintException")
_ACCESS_CODES = ("AccessDenied", "ExpiredToken", "InvalidToken")

_Result = TypeVar("_Result")


class _Failure(NamedTuple):
    """`status` and `code` are empty unless the store has answered with them."""

    status: str
    code: str
    text: str

    @classmethod
    def parse(cls, text: str) -> "_Failure":
        status, code = _HTTP_STATUS.search(text), _ERROR_CODE.search(text)
        return cls(status[1] if status else "", code[1] if code else "", text)

    @property
    def is_transient(self) -> bool:
        if self.status or self.code:
            return self.status in _TRANSIENT_STATUSES or self.code in _TRANSIENT_CODES
        return not (self.is_plain_http or self.is_untrusted or self.is_redirect)

    @property
    def is_plain_http(self) -> bool:
        return "BadScheme" in self.text

    @property
    def is_untrusted(self) -> bool:
        return "InvalidCertificate" in self.text

    @property
    def is_redirect(self) -> bool:
        return "BareRedirect" in self.text


class BucketStore:
    def __init__(self, url: str) -> None:
        if not _BUCKET_URL.fullmatch(url) or {".", ".."} & set(url.split("/")):
            raise UsageError(  # without the URL, which may hold a password or a signature
                "this URL is not a location: write s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, with "
                "only letters, digits and ._=- between the slashes. Set the endpoint and the credentials in the "
                "environment. For a folder, write its path"
            )
        self.location = url.rstrip("/")
        self._prefix = _VARIABLE_PREFIXES[url[:2]]
        with extra("backup", is_usage_error=True):
            from obstore.exceptions import BaseError
            from obstore.store import from_url
        self._errors = BaseError, OSError, ValueError
        self._open_store: Callable[..., ObjectStore] = partial(from_url, url, retry_config=_RETRIES)
        self._settings = read_bucket_settings(self._prefix)
        self._get_client = cache(self._open_client)
        self._client = self._get_client(_STALL_TIMEOUT_S)

    def _open_client(self, read_timeout_s: int) -> "ObjectStore":
        timeouts = {"read_timeout": f"{read_timeout_s}s", "timeout": "1day"}  # the total one cannot be switched off
        try:
            return self._open_store(
                config=self._settings.config,
                client_options=timeouts | self._settings.client_options,
                credential_provider=self._settings.credential_provider,
            )
        except self._errors:
            raise UsageError(
                f"cannot open {self.location}: one of the variables {self._prefix}* is missing or invalid"
            ) from None

    def _request(self, action: str, send: Callable[[], _Result]) -> _Result:
        for _ in range(_MAX_ATTEMPTS):
            try:
                return send()
            except self._errors as error:
                failure = _Failure.parse(str(error))
            if not failure.is_transient:
                break
        raise self._explain(f"cannot {action} {self.location}", failure)

    def _explain(self, subject: str, failure: _Failure) -> Exception:
        status, code, _ = failure
        variables = f"the variables {self._prefix}*"
        if status or code:
            answer = f"{subject}: the store answered {f'{status} {code}'.strip()}"
            if code in _COLD_CODES:
                return UsageError(f"{answer}. The object is in cold storage: move the backup to a class that is online")
            if code in _REGION_CODES:
                return UsageError(f"{answer}. Set AWS_REGION to the bucket's region")
            if code == "RequestTimeTooSkewed":
                return UsageError(f"{answer}. Correct this machine's clock")
            if status in ("401", "403") or code in _ACCESS_CODES:
                return AccessError(f"{answer}. Check the credentials in {variables}, and their permissions")
            if status == "404":
                return UsageError(f"{answer}. Check the name of the bucket, or create it")
            return ClusterError(f"{answer}. Check the store, and the endpoint and region in {variables}")
        if failure.is_plain_http:
            return UsageError(f"{subject}: its endpoint is not https. Use https, or set {self._prefix}ALLOW_HTTP=true")
        if failure.is_untrusted:
            variable = "AWS_CA_BUNDLE" if self._prefix == "AWS_" else "SSL_CERT_FILE"
            return UsageError(
                f"{subject}: its certificate is not trusted. Check the endpoint, or set {variable} to its CA's file"
            )
        if failure.is_redirect:
            return UsageError(f"{subject}: the store answered with a redirect. Set AWS_REGION to the bucket's region")
        return ClusterError(
            f"{subject}: the store or the source of its credentials gave no answer. Check the network, and the "
            f"endpoint, region and credentials in {variables}"
        )

    def list_names(self, directory: str) -> list[str]:
        listing = self._request("list", lambda: self._client.list_with_delimiter(directory or None))
        paths = [*listing["common_prefixes"], *(entry["path"] for entry in listing["objects"])]
        return [path.rpartition("/")[2] for path in paths if path != directory]

    def read(self, name: str) -> bytes | None:
        def get() -> bytes | None:
            with suppress(FileNotFoundError):
                response = self._client.get(name)
                return bytes(response.bytes()) if response.meta["size"] <= MAX_OBJECT_BYTES else b""
            return None

        return self._request(f"read {name} in", get)

    def fetch_size(self, name: str) -> int | None:
        """Read one byte. HEAD would succeed for an object in cold storage, and its errors have no code."""

        def get() -> int | None:
            try:
                response = self._client.get(name, options={"range": (0, 1)})
            except FileNotFoundError:
                return None
            except self._errors as error:
                if _Failure.parse(str(error)).status == "416":  # an empty object has no first byte
                    return 0
                raise
            size_bytes = response.meta["size"]
            response.bytes()  # or the connection could not be used again
            return size_bytes

        return self._request(f"read {name} in", get)

    def create(self, name: str, data: bytes) -> bool:
        from obstore.exceptions import AlreadyExistsError

        # The read timeout runs during an upload too, and sent bytes do not reset it. Powers of two keep clients few.
        periods = len(data) // (_STALL_TIMEOUT_S * _MIN_UPLOAD_BYTES_PER_S)
        client = self._get_client(_STALL_TIMEOUT_S << periods.bit_length())

        def put() -> bool:
            with suppress(AlreadyExistsError):
                client.put(name, data, mode="create")
                return True
            return False

        return self._request(f"write {name} to", put)

    def delete(self, names: Sequence[str]) -> None:
        def delete_all() -> None:
            try:
                self._client.delete(list(names))
            except FileNotFoundError:  # GCS and Azure report it, and may have skipped the rest
                for name in names:
                    with suppress(FileNotFoundError):
                        self._client.delete(name)

        self._request("delete from", delete_all)
