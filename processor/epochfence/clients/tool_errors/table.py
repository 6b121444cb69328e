"""Lookup tables that map exception classes and status codes to an `ErrorKind`, for `classification.py`.

Classes are keyed by top-level package and name, as in `httpx.ConnectError`, so no library has to be imported. A status
code takes precedence over a class, and a class over its bases. Each library's base transport error is LOST, so a
subclass added in a later version is never mistaken for a definite failure. Comments cite the sources.
"""

import re
from enum import Enum


class ErrorKind(Enum):
    """What an error implies about the request that caused it."""

    LOST = "the backend may have carried the request out, or may still do so"
    TRANSIENT = "the request was not carried out, and a later one may succeed"
    REFUSED = "the request was not carried out, and an equal one would fail too"
    UNKNOWN = "the error says nothing"


LOST, TRANSIENT, REFUSED, UNKNOWN = ErrorKind


def _entries(kind: ErrorKind, packages: str, classes: str) -> dict[str, ErrorKind]:
    return {f"{package}.{name}": kind for package in packages.split() for name in classes.split()}


BY_CLASS = {
    # Python's library reference: "Built-in Exceptions", socket, ssl and http.client.
    **_entries(LOST, "builtins", "TimeoutError ConnectionError"),
    **_entries(TRANSIENT, "builtins", "ConnectionRefusedError"),
    **_entries(TRANSIENT, "socket", "gaierror"),
    **_entries(LOST, "ssl", "SSLError"),
    **_entries(TRANSIENT, "ssl", "SSLCertVerificationError"),
    **_entries(UNKNOWN, "ssl", "SSLWantReadError SSLWantWriteError"),  # a non-blocking socket only has to wait
    **_entries(LOST, "http", "HTTPException"),
    **_entries(LOST, "subprocess", "TimeoutExpired"),  # the command has started, and may have done its work
    # urllib/request.py: `do_open` wraps the errors of connecting and of sending.
    **_entries(LOST, "urllib", "URLError"),
    # httpx/_exceptions.py. Its transport retries only failures to connect.
    **_entries(LOST, "httpx httpx2", "HTTPError"),
    **_entries(TRANSIENT, "httpx httpx2", "ConnectError ConnectTimeout PoolTimeout"),
    **_entries(REFUSED, "httpx httpx2", "InvalidURL UnsupportedProtocol"),
    # requests/adapters.py: `send` raises ConnectionError both before and after the request.
    **_entries(LOST, "requests", "RequestException"),
    **_entries(TRANSIENT, "requests", "ConnectTimeout"),
    **_entries(REFUSED, "requests", "InvalidURL InvalidSchema MissingSchema"),
    # urllib3/exceptions.py: a refused connection and a DNS failure are subclasses of ConnectTimeoutError.
    **_entries(LOST, "urllib3", "HTTPError"),
    **_entries(TRANSIENT, "urllib3", "ConnectTimeoutError"),
    **_entries(REFUSED, "urllib3", "LocationValueError"),
    # aiohttp/client_exceptions.py
    **_entries(LOST, "aiohttp", "ClientError"),
    **_entries(TRANSIENT, "aiohttp", "ClientConnectorError ConnectionTimeoutError"),
    # botocore/endpoint.py: `_send_request` retries, and counts its retries only in a response.
    **_entries(LOST, "botocore", "ConnectionError HTTPClientError IncompleteReadError"),
    **_entries(REFUSED, "botocore", "ParamValidationError NoCredentialsError"),
    # stripe/_http_client.py: it retries twice by default, and its errors do not show that.
    **_entries(LOST, "stripe", "APIConnectionError APIError"),
    # openai/_base_client.py and tenacity/__init__.py: the cause is only the last of several requests.
    **_entries(LOST, "openai anthropic", "APIConnectionError"),
    **_entries(LOST, "tenacity", "RetryError"),
    # redis/retry.py: it retries commands by default, and raises only the last error.
    **_entries(LOST, "redis", "ConnectionError TimeoutError"),
    **_entries(UNKNOWN, "redis", "AuthenticationError"),
    # smtplib.py: `getreply` turns a timeout and a reset into SMTPServerDisconnected.
    **_entries(LOST, "smtplib", "SMTPServerDisconnected SMTPResponseException"),
    **_entries(REFUSED, "smtplib", "SMTPNotSupportedError"),
    # PEP 249, "Exceptions". A driver raises the same class for a failed connect and for a lost COMMIT.
    **_entries(REFUSED, "sqlite3 psycopg psycopg2 pg8000 pymysql MySQLdb sqlalchemy", "IntegrityError DataError"),
    **_entries(LOST, "psycopg psycopg2 pg8000 pymysql MySQLdb asyncpg", "OperationalError InterfaceError"),
    # psycopg/errors.py, and sqlalchemy/exc.py for a pool without a free connection.
    **_entries(TRANSIENT, "psycopg", "ConnectionTimeout"),
    **_entries(TRANSIENT, "sqlalchemy", "TimeoutError"),
}

WRAPPER_CLASSES = frozenset(
    ("urllib.URLError", "requests.ConnectionError", "urllib3.MaxRetryError", "pg8000.InterfaceError"),
)
"""These are LOST, unless the error that they wrap is a failure to connect."""

CONNECT_FUNCTIONS = frozenset(
    (
        *("pika.BlockingConnection._create_connection", "pika.Connection.__init__", "aiormq.Connection.connect"),
        *("psycopg.Connection.connect", "psycopg.AsyncConnection.connect", "psycopg2.connect", "asyncpg.connect"),
        *("pymysql.Connection.connect", "smtplib.SMTP.connect", "ftplib.FTP.connect", "paramiko.SSHClient.connect"),
    )
)
"""These only open a connection, so any error from within them is TRANSIENT, whatever its class.

A client that reconnects by itself in order to repeat a command, as redis-py does, must not be listed.
"""

BY_HTTP_STATUS = {
    # RFC 9110, section 15.5, and RFC 6585. Any other status is LOST: proxies also send 408 and 503 after forwarding.
    **dict.fromkeys((*range(400, 408), *range(409, 418), 422, 426, 428, 431, 451), REFUSED),
    **dict.fromkeys((421, 423, 425, 429), TRANSIENT),
}

REDIRECTS_WITHOUT_EFFECT = (301, 307, 308)  # 302 and 303 may follow a successful POST

MALFORMED_REQUEST_STATUSES = frozenset((406, 407, 411, 413, 414, 415, 426, 428, 431))
"""Statuses that prove a refusal even after hidden retries. They judge only the request's form, so the first attempt
would have failed too.

Any other could result from a successful first attempt. It may have deleted the branch (GitHub answers 422), merged the
pull request (405), revoked the token (401), or spent the funds (400, 402) or the quota (403, 429).
"""

INVALID_REQUEST_STATUSES = frozenset((400, 401, 405, 422))
"""These are refusals too if no hidden retry can have written, unless their reason has one of the next words."""
CONFLICT_KEYWORDS = ("already", "duplicate")

MALFORMED_REQUEST_GRPC_CODE = "INVALID_ARGUMENT"
"""gRPC reserves it for arguments that are wrong in every state of the system (doc/statuscodes.md)."""

HTTP_STATUS_BY_GRPC_CODE = {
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

WEB_FRAMEWORK_ERRORS = frozenset(
    (
        *(f"{package}.HTTPException" for package in ("starlette", "litestar", "werkzeug", "aiohttp", "pyramid")),
        *("rest_framework.APIException", "ninja.HttpError", "falcon.HTTPError", "sanic.SanicException"),
        *("tornado.HTTPError", "bottle.HTTPResponse", "cherrypy.HTTPError"),
    )
)
"""A web application raises these to respond to its own caller, so their status is not from a backend."""

WEB_FRAMEWORK_RESPONSES = frozenset(
    (
        *(f"{package}.Response" for package in ("starlette", "litestar", "werkzeug", "pyramid", "falcon")),
        *("django.HttpResponseBase", "aiohttp.StreamResponse", "sanic.BaseHTTPResponse", "bottle.BaseResponse"),
    )
)
"""A web application sends these to its own caller."""

BY_MCP_CODE = dict.fromkeys((-32000, -32001, 408), LOST)
"""The MCP SDK's codes for a closed connection and for a timeout. Its version 1 uses 408."""

BY_SERVICE_CODE = {
    # botocore/retries/standard.py: AWS sends these with status 400 or 503.
    **_entries(
        TRANSIENT,
        "botocore",
        """Throttling ThrottlingException ThrottledException RequestThrottledException TooManyRequestsException
        ProvisionedThroughputExceededException RequestLimitExceeded BandwidthLimitExceeded RequestThrottled SlowDown
        EC2ThrottledException""",
    ),
    # The RDS Data API has run the statement, and cannot send its result.
    **_entries(LOST, "botocore", "UnsupportedResultException"),
    # An earlier request with this key is still being carried out.
    **_entries(LOST, "botocore", "PriorRequestNotComplete"),
    **_entries(LOST, "stripe", "idempotency_key_in_use"),
    # The client also raises this code for an oversized response, after the server has done its work.
    **_entries(LOST, "grpc", "RESOURCE_EXHAUSTED"),
    # stripe/_api_requestor.py: a rate limit may have status 400.
    **_entries(TRANSIENT, "stripe", "rate_limit"),
}

UNFINISHED_WORK_CODE = re.compile(
    r"timed?_?out|in_?progress|internal|partial|idempoten|communication|failed_?dependency|dependency(exception|$)"
    r"|(service|dependency|network|handler|operation|connector|delivery)_?fail",
    re.IGNORECASE,
)
"""An API's own error code that tells of work which it has begun. It is LOST, whatever its status.

botocore's service models give many of these the status 400, such as StatementTimeoutException, after which the
statement may go on running.
"""

BY_SQLSTATE = {
    # PostgreSQL's manual, "PostgreSQL Error Codes". A full code takes precedence over its two-character class.
    **dict.fromkeys(("22", "23", "28", "42", "44", "P0", "25006"), REFUSED),
    **dict.fromkeys(("40001", "40P01", "53300", "55P03", "57014", "57P03"), TRANSIENT),
    **dict.fromkeys(("08", "57", "58", "40003"), LOST),
}

BY_SQLITE_CODE = {5: TRANSIENT, 6: TRANSIENT, 8: REFUSED}  # SQLITE_BUSY, SQLITE_LOCKED and SQLITE_READONLY
BY_SMTP_DIGIT = {4: TRANSIENT, 5: REFUSED}  # the first digit of the reply: RFC 5321, section 4.2.1

KNOWN_LIBRARIES = frozenset(name.partition(".")[0] for name in BY_CLASS)
"""Packages that count as library code wherever they are installed."""
