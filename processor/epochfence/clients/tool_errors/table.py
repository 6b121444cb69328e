"""Lookup tables that map exception classes and status codes to an `ErrorKind`, for `classification.py`.

Classes are keyed by top-level package and name, as in `httpx.ConnectError`, so no library has to be imported. A status
code takes precedence over a class, and a class over its bases. Each library's base transport error is LOST, so a
subclass added in a later version is never mistaken for a definite failure. Comments cite the sources.
"""

from enum import Enum


class ErrorKind(Enum):
    """What an error implies about the request that caused it."""

    LOST = "the backend may have carried the request out, or may still do so"
    TRANSIENT = "the request was not carried out, and a later one may succeed"
    REFUSED = "the request was not carried out, and an equal one would fail too"
    UNKNOWN = "the error says nothing"


LOST, TRANSIENT, REFUSED, UNKNOWN = ErrorKind


def _rows(kind: ErrorKind, packages: str, classes: str) -> dict[str, ErrorKind]:
    return {f"{package}.{name}": kind for package in packages.split() for name in classes.split()}


BY_CLASS = {
    # Python's library reference: "Built-in Exceptions", socket, ssl and http.client.
    **_rows(LOST, "builtins", "TimeoutError ConnectionError"),
    **_rows(TRANSIENT, "builtins", "ConnectionRefusedError"),
    **_rows(TRANSIENT, "socket", "gaierror"),
    **_rows(LOST, "ssl", "SSLError"),
    **_rows(TRANSIENT, "ssl", "SSLCertVerificationError"),
    **_rows(UNKNOWN, "ssl", "SSLWantReadError SSLWantWriteError"),  # a non-blocking socket only has to wait
    **_rows(LOST, "http", "HTTPException"),
    # urllib/request.py: `do_open` wraps the errors of connecting and of sending.
    **_rows(LOST, "urllib", "URLError"),
    # httpx/_exceptions.py. Its transport retries only failures to connect.
    **_rows(LOST, "httpx httpx2", "HTTPError"),
    **_rows(TRANSIENT, "httpx httpx2", "ConnectError ConnectTimeout PoolTimeout"),
    **_rows(REFUSED, "httpx httpx2", "InvalidURL UnsupportedProtocol"),
    # requests/adapters.py: `send` raises ConnectionError both before and after the request.
    **_rows(LOST, "requests", "RequestException"),
    **_rows(TRANSIENT, "requests", "ConnectTimeout"),
    **_rows(REFUSED, "requests", "InvalidURL InvalidSchema MissingSchema"),
    # urllib3/exceptions.py: a refused connection and a DNS failure are subclasses of ConnectTimeoutError.
    **_rows(LOST, "urllib3", "HTTPError"),
    **_rows(TRANSIENT, "urllib3", "ConnectTimeoutError"),
    **_rows(REFUSED, "urllib3", "LocationValueError"),
    # aiohttp/client_exceptions.py
    **_rows(LOST, "aiohttp", "ClientError"),
    **_rows(TRANSIENT, "aiohttp", "ClientConnectorError ConnectionTimeoutError"),
    # botocore/endpoint.py: `_send_request` retries, and counts its retries only in a response.
    **_rows(LOST, "botocore", "ConnectionError HTTPClientError IncompleteReadError"),
    **_rows(REFUSED, "botocore", "ParamValidationError NoCredentialsError"),
    # stripe/_http_client.py: it retries twice by default, and its errors do not show that.
    **_rows(LOST, "stripe", "APIConnectionError APIError"),
    # openai/_base_client.py and tenacity/__init__.py: the cause is only the last of several requests.
    **_rows(LOST, "openai anthropic", "APIConnectionError"),
    **_rows(LOST, "tenacity", "RetryError"),
    # redis/retry.py: it retries commands by default, and raises only the last error.
    **_rows(LOST, "redis", "ConnectionError TimeoutError"),
    **_rows(UNKNOWN, "redis", "AuthenticationError"),
    # smtplib.py: `getreply` turns a timeout and a reset into SMTPServerDisconnected.
    **_rows(LOST, "smtplib", "SMTPServerDisconnected SMTPResponseException"),
    **_rows(REFUSED, "smtplib", "SMTPNotSupportedError"),
    # PEP 249, "Exceptions". A driver raises the same class for a failed connect and for a lost COMMIT.
    **_rows(REFUSED, "sqlite3 psycopg psycopg2 pg8000 pymysql MySQLdb sqlalchemy", "IntegrityError DataError"),
    **_rows(LOST, "psycopg psycopg2 pg8000 pymysql MySQLdb asyncpg", "OperationalError InterfaceError"),
    # psycopg/errors.py, and sqlalchemy/exc.py for a pool without a free connection.
    **_rows(TRANSIENT, "psycopg", "ConnectionTimeout"),
    **_rows(TRANSIENT, "sqlalchemy", "TimeoutError"),
}

WRAPPERS = frozenset(
    ("urllib.URLError", "requests.ConnectionError", "urllib3.MaxRetryError", "pg8000.InterfaceError"),
)
"""These are LOST, unless the error that they wrap is a failure to connect."""

BY_HTTP_STATUS = {
    # RFC 9110, section 15.5, and RFC 6585. Any other status is LOST: proxies also send 408 and 503 after forwarding.
    **dict.fromkeys((*range(400, 408), *range(409, 418), 422, 426, 428, 431, 451), REFUSED),
    **dict.fromkeys((421, 423, 425, 429), TRANSIENT),
}

FAULTS_OF_THE_REQUEST = frozenset((400, 401, 405, 406, 407, 411, 413, 414, 415, 422, 426, 428, 431))
"""Statuses that prove a refusal even after hidden retries, because the first attempt would have failed too.

The others could result from a successful first attempt that spent the funds (402) or the quota (403, 429), or changed
the resource.
"""

WORDS_OF_A_CONFLICT = ("already", "duplicate")
"""Some APIs reject duplicates with 400 or 422. GitHub does, and PyGithub retries a POST after a 5xx."""

STATUS_OF_GRPC_CODE = {
    # Each code maps to a status with the same implications for side effects. Any other code counts as 500.
    "INVALID_ARGUMENT": 400,
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "NOT_FOUND": 404,
    "ALREADY_EXISTS": 409,
    "ABORTED": 409,
    "FAILED_PRECONDITION": 412,
    "OUT_OF_RANGE": 416,
    "RESOURCE_EXHAUSTED": 429,
}

OWN_ANSWERS = frozenset(
    (
        *(f"{package}.HTTPException" for package in ("starlette", "litestar", "werkzeug", "aiohttp", "pyramid")),
        *("rest_framework.APIException", "ninja.HttpError", "falcon.HTTPError", "sanic.SanicException"),
        *("tornado.HTTPError", "bottle.HTTPResponse", "cherrypy.HTTPError"),
    )
)
"""A web application raises these to respond to its own caller, so their status is not from a backend."""

BY_MCP_CODE = dict.fromkeys((-32000, -32001, 408), LOST)
"""The MCP SDK's codes for a closed connection and for a timeout. Its version 1 uses 408."""

BY_SERVICE_CODE = {
    # botocore/retries/standard.py: AWS sends these with status 400 or 503.
    **_rows(
        TRANSIENT,
        "botocore",
        """Throttling ThrottlingException ThrottledException RequestThrottledException TooManyRequestsException
        ProvisionedThroughputExceededException RequestLimitExceeded BandwidthLimitExceeded RequestThrottled SlowDown
        EC2ThrottledException""",
    ),
    **_rows(LOST, "botocore", "RequestTimeout RequestTimeoutException"),
    # An earlier request with this key is still being carried out.
    **_rows(LOST, "botocore", "TransactionInProgressException PriorRequestNotComplete"),
    **_rows(LOST, "stripe", "idempotency_key_in_use"),
    # The client also raises this code for an oversized response, after the server has done its work.
    **_rows(LOST, "grpc", "RESOURCE_EXHAUSTED"),
    # stripe/_api_requestor.py: a rate limit may have status 400.
    **_rows(TRANSIENT, "stripe", "rate_limit"),
}

BY_SQLSTATE = {
    # PostgreSQL's manual, "PostgreSQL Error Codes". A full code takes precedence over its two-character class.
    **dict.fromkeys(("22", "23", "28", "42", "44", "P0", "25006"), REFUSED),
    **dict.fromkeys(("40001", "40P01", "53300", "55P03", "57014", "57P03"), TRANSIENT),
    **dict.fromkeys(("08", "57", "58", "40003"), LOST),
}

BY_SQLITE_CODE = {5: TRANSIENT, 6: TRANSIENT, 8: REFUSED}
"""SQLITE_BUSY, SQLITE_LOCKED and SQLITE_READONLY of sqlite3.h."""

BY_SMTP_DIGIT = {4: TRANSIENT, 5: REFUSED}
"""By the first digit of the reply: RFC 5321, section 4.2.1."""

LIBRARIES = frozenset(name.partition(".")[0] for name in BY_CLASS)
"""Packages that count as library code wherever they are installed."""


def package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def class_names(error: object) -> list[str]:
    """Return the table keys for the error's class and its bases, most specific first."""
    return [f"{package_of(kind)}.{kind.__name__}" for kind in type(error).__mro__]
