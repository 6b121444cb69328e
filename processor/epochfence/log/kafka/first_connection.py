"""Open the first connection to a cluster, and diagnose wrong security settings within a second or two.

librdkafka retries regardless of the cause, so a request would just time out. This module watches its error events:

1. `_AUTHENTICATION` means a rejected user or mechanism, and `_SSL` a certificate that cannot be verified.
2. With the wrong security.protocol, the broker simply closes each connection. A hand-built SaslHandshake request then
   detects which protocol the listener expects.
"""

import re
import socket
import ssl
import struct
import time
import weakref
from collections.abc import Iterator, Mapping
from concurrent import futures
from typing import Any, NamedTuple

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, no_response_error
from epochfence.log.kafka.options import admin_config, open_client
from epochfence.log.kafka.reconnect import create_reconnecting_admin
from epochfence.settings import Settings

_POLL_INTERVAL_S = 0.02
_CONNECTION_LOST = re.compile(r"Disconnected|Local: (?:Broker|Timed out)")
_TLS_ALERT_TEXT = "SSL alert number"
"""If the cluster refuses a client's certificate, librdkafka reports a transport error with this text."""
_NO_SASL_TEXT = "not valid in current SASL state"  # from a listener that does not use SASL
_AUTH_FAILURE_GRACE_S = 1.0
"""After one broker rejects the client, wait this long in case another accepts it."""
_PROBE_DELAY_S = 0.5
"""A broker that is starting also closes connections, so do not probe immediately."""
_PROBE_TIMEOUT_S = 1.0
_DEFAULT_PORT = 9092

# A SaslHandshake v1 request (API key 17) with no client id and an empty mechanism name. A SASL listener responds with
# its supported mechanisms, and any other listener with ILLEGAL_SASL_STATE.
_CORRELATION_ID = 1
_HANDSHAKE = struct.pack(">ihhihh", 12, 17, 1, _CORRELATION_ID, -1, 0)
_ILLEGAL_SASL_STATE = 34
_RESPONSE_HEADER = struct.Struct(">ihi")
_MAX_RESPONSE_BYTES = 10_000


def open_admin(settings: Settings, bootstrap: str) -> AdminClient:
    """Return a connected admin client that survives broker restarts.

    Raises AccessError for wrong credentials, certificates or security protocol, and ClusterError if no broker responds
    within RESPONSE_TIMEOUT_S.
    """
    errors: list[KafkaError] = []
    config = admin_config(settings, bootstrap)
    admin = open_client(AdminClient, {**config, "error_cb": errors.append})
    try:
        _wait_until_connected(weakref.proxy(admin), config, errors)
        return create_reconnecting_admin(config, admin)
    finally:
        # A traceback keeps local variables alive, and a live client would keep reconnecting. Hence the `del` here and
        # the weak proxy above.
        del admin


def _wait_until_connected(admin: AdminClient, config: Mapping[str, Any], errors: list[KafkaError]) -> None:
    """Wait for the first response. Each poll runs the error callback, which appends to `errors`."""
    future = admin.describe_cluster(request_timeout=RESPONSE_TIMEOUT_S)
    started_s = time.monotonic()
    next_probe_s = started_s + _PROBE_DELAY_S
    first_failure_s: float | None = None
    while not future.done() and (now_s := time.monotonic()) - started_s < RESPONSE_TIMEOUT_S:
        futures.wait([future], _POLL_INTERVAL_S)
        admin.poll(0)
        auth_failure = next(filter(_is_auth_failure, errors), None)
        if auth_failure is not None:
            first_failure_s = first_failure_s or now_s
            all_brokers_down = any(error.code() == KafkaError._ALL_BROKERS_DOWN for error in errors)
            if all_brokers_down or now_s - first_failure_s > _AUTH_FAILURE_GRACE_S:
                if _NO_SASL_TEXT in auth_failure.str():
                    _validate_security_protocol(config)
                raise _build_auth_error(config, auth_failure)
        elif errors and now_s > next_probe_s:
            _validate_security_protocol(config)
            next_probe_s = now_s + _PROBE_DELAY_S
    if not future.done() or future.exception() is not None:
        # The request itself reports only a timeout, so take the cause from the error events.
        reasons = [_extract_reason(error) for error in errors if error.code() != KafkaError._ALL_BROKERS_DOWN]
        reason = reasons[0] if reasons else f"no answer in {RESPONSE_TIMEOUT_S:.0f} s"
        raise no_response_error(f"reach the cluster at {config['bootstrap.servers']}", reason)


def _is_auth_failure(error: KafkaError) -> bool:
    """Distinguish rejected credentials from a dropped connection, which has the same error codes."""
    if _TLS_ALERT_TEXT in error.str():
        return True
    return error.code() in (KafkaError._AUTHENTICATION, KafkaError._SSL) and not _CONNECTION_LOST.search(error.str())


def _extract_reason(error: KafkaError) -> str:
    """Strip the broker address and connection state from librdkafka's message."""
    return re.sub(r"^\S+/\S+: | \(after \d+ms in state \w+\)$", "", error.str())


def _build_auth_error(config: Mapping[str, Any], auth_failure: KafkaError) -> AccessError:
    reason = _extract_reason(auth_failure)
    bootstrap = config["bootstrap.servers"]
    if auth_failure.code() == KafkaError._AUTHENTICATION:
        user = config.get("sasl.username", "this client")
        return AccessError(
            f"SASL authentication of {user} failed at {bootstrap}: {reason}. Under [kafka], check sasl.username, "
            "sasl.password and sasl.mechanism"
        )
    if _TLS_ALERT_TEXT in reason:
        return AccessError(
            f"the cluster at {bootstrap} rejected the client certificate, or requires one: {reason}. Under [kafka], "
            "check ssl.certificate.location and ssl.key.location"
        )
    reason = _diagnose_certificate(config) or reason
    return AccessError(
        f"the TLS handshake with {bootstrap} failed: {reason}. Check bootstrap_servers, and ssl.ca.location under "
        "[kafka], which must point to the cluster's CA certificate"
    )


def _diagnose_certificate(config: Mapping[str, Any]) -> str | None:
    """Repeat the TLS handshake in Python to get OpenSSL's verification error, which librdkafka omits."""
    ca_file = config.get("ssl.ca.location")
    ca_pem = config.get("ssl.ca.pem")
    for host, port in _parse_bootstrap_servers(config):
        try:
            tls_context = ssl.create_default_context(cafile=ca_file, cadata=ca_pem)
            with (
                socket.create_connection((host, port), _PROBE_TIMEOUT_S) as connection,
                tls_context.wrap_socket(connection, server_hostname=host),
            ):
                pass
        except ssl.SSLCertVerificationError as error:
            return f"the certificate of {host}:{port} is refused: {error.verify_message.rstrip('.')}"
        except (OSError, ValueError):
            continue
    return None


class ListenerSecurity(NamedTuple):
    """A listener's security protocol. `mechanisms` is None if it does not use SASL."""

    tls: bool
    mechanisms: tuple[str, ...] | None

    @property
    def protocol(self) -> str:
        """The value of security.protocol."""
        transport = "SSL" if self.tls else "PLAINTEXT"
        return transport if self.mechanisms is None else f"SASL_{transport}"


def _validate_security_protocol(config: Mapping[str, Any]) -> None:
    """Raise AccessError if the first listener that responds does not use the configured security.protocol."""
    configured = str(config.get("security.protocol", "PLAINTEXT")).upper()
    for host, port in _parse_bootstrap_servers(config):
        listener = probe_listener(host, port)
        if listener is None:
            continue
        if listener.protocol != configured:
            actual = listener.protocol
            if listener.mechanisms:
                actual += f" with sasl.mechanism {' or '.join(listener.mechanisms)}"
            raise AccessError(
                f"{host}:{port} speaks {actual}, and security.protocol under [kafka] is {configured}: check the port, "
                "or change the setting"
            )
        return


def probe_listener(host: str, port: int) -> ListenerSecurity | None:
    """Send a SaslHandshake in plaintext, then over TLS. Return None if neither gets a Kafka response."""
    # The probe sends no secrets, so it can skip certificate verification.
    tls_context = ssl.create_default_context()
    tls_context.check_hostname = False
    tls_context.verify_mode = ssl.CERT_NONE
    for tls in (False, True):
        try:
            with socket.create_connection((host, port), _PROBE_TIMEOUT_S) as tcp_socket:
                connection = tls_context.wrap_socket(tcp_socket, server_hostname=host) if tls else tcp_socket
                connection.sendall(_HANDSHAKE)
                return ListenerSecurity(tls, _read_mechanisms(connection))
        except (OSError, ValueError, struct.error):
            continue
    return None


def _read_mechanisms(connection: socket.socket) -> tuple[str, ...] | None:
    """Read the length-prefixed mechanism names of a SaslHandshake response. Raises ValueError if it is malformed."""
    (length,) = struct.unpack(">i", _recv_exactly(connection, 4))
    if not _RESPONSE_HEADER.size <= length <= _MAX_RESPONSE_BYTES:
        raise ValueError("no answer of Kafka's")
    response = _recv_exactly(connection, length)
    correlation_id, error_code, count = _RESPONSE_HEADER.unpack_from(response)
    if correlation_id != _CORRELATION_ID:
        raise ValueError("no answer to this request")
    if error_code == _ILLEGAL_SASL_STATE:
        return None
    names = []
    position = _RESPONSE_HEADER.size
    for _ in range(count):
        (name_length,) = struct.unpack_from(">h", response, position)
        names.append(response[position + 2 : position + 2 + name_length].decode())
        position += 2 + name_length
    return tuple(names)


def _recv_exactly(connection: socket.socket, size: int) -> bytes:
    received = bytearray()
    while len(received) < size:
        chunk = connection.recv(size - len(received))
        if not chunk:
            raise ValueError("the connection was closed")
        received += chunk
    return bytes(received)


def _parse_bootstrap_servers(config: Mapping[str, Any]) -> Iterator[tuple[str, int]]:
    """Yield (host, port) for each `[protocol://]host[:port]` entry."""
    for server in str(config["bootstrap.servers"]).split(","):
        address = server.strip().rpartition("://")[2]
        host, _, port = address.rpartition(":")
        if port.isdigit():
            yield host.strip("[]"), int(port)
        elif port:  # there is none, so this is the end of the host
            yield address.strip("[]"), _DEFAULT_PORT
