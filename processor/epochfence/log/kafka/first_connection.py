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
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, no_answer
from epochfence.log.kafka.options import admin_config, open_client
from epochfence.log.kafka.reconnect import lasting_admin
from epochfence.settings import Settings

_LOOK_EVERY_S = 0.02
_LOST = re.compile(r"Disconnected|Local: (?:Broker|Timed out)")
_ALERT = "SSL alert number"
"""If the cluster refuses a client's certificate, librdkafka reports a transport error with this text."""
_NO_SASL = "not valid in current SASL state"
"""The error from a listener that does not use SASL."""
_OTHERS_S = 1.0
"""After one broker rejects the client, wait this long in case another accepts it."""
_LISTENER_AFTER_S = 0.5
"""A broker that is starting also closes connections, so do not probe immediately."""
_LISTENER_TIMEOUT_S = 1.0
_DEFAULT_PORT = 9092

# A SaslHandshake v1 request (API key 17) with no client id and an empty mechanism name. A SASL listener responds with
# its supported mechanisms, and any other listener with ILLEGAL_SASL_STATE.
_CORRELATION = 1
_HANDSHAKE = struct.pack(">ihhihh", 12, 17, 1, _CORRELATION, -1, 0)
_NO_SASL_HERE = 34
_ANSWER_MAX_BYTES = 10_000


def open_admin(settings: Settings, bootstrap: str) -> AdminClient:
    """Return a connected admin client that survives broker restarts.

    Raises AccessError for wrong credentials, certificates or security protocol, and ClusterError if no broker responds
    within RESPONSE_TIMEOUT_S.
    """
    heard: list[KafkaError] = []
    config = admin_config(settings, bootstrap)
    admin = open_client(AdminClient, {**config, "error_cb": heard.append})
    try:
        _reach(weakref.proxy(admin), config, heard)
        return lasting_admin(config, admin)
    finally:
        # A traceback keeps local variables alive, and a live client would keep reconnecting. Hence the `del` here and
        # the weak proxy above.
        del admin


def _reach(admin: AdminClient, config: Mapping[str, Any], heard: list[KafkaError]) -> None:
    """Wait for the first response. Each poll runs the error callback, which appends to `errors`."""
    answer = admin.describe_cluster(request_timeout=ANSWER_TIMEOUT_S)
    began_s = time.monotonic()
    look_at_listener_s = began_s + _LISTENER_AFTER_S
    refused_s: float | None = None
    while not answer.done() and (now_s := time.monotonic()) - began_s < ANSWER_TIMEOUT_S:
        futures.wait([answer], _LOOK_EVERY_S)
        admin.poll(0)
        refusal = next(filter(_refuses_us, heard), None)
        if refusal is not None:
            refused_s = refused_s or now_s
            if now_s - refused_s > _OTHERS_S or any(error.code() == KafkaError._ALL_BROKERS_DOWN for error in heard):
                if _NO_SASL in refusal.str():
                    _refuse_other_protocol(config)
                raise _refused(config, refusal)
        elif heard and now_s > look_at_listener_s:
            _refuse_other_protocol(config)
            look_at_listener_s = now_s + _LISTENER_AFTER_S
    if not answer.done() or answer.exception() is not None:
        # The request itself reports only a timeout, so take the cause from the error events.
        reasons = [_reason(error) for error in heard if error.code() != KafkaError._ALL_BROKERS_DOWN]
        raise no_answer(
            f"reach the cluster at {config['bootstrap.servers']}",
            next(iter(reasons), f"no answer in {ANSWER_TIMEOUT_S:.0f} s"),
        )


def _refuses_us(error: KafkaError) -> bool:
    """Distinguish rejected credentials from a dropped connection, which has the same error codes."""
    if _ALERT in error.str():
        return True
    return error.code() in (KafkaError._AUTHENTICATION, KafkaError._SSL) and _LOST.search(error.str()) is None


def _reason(error: KafkaError) -> str:
    """Strip the broker address and connection state from librdkafka's message."""
    return re.sub(r"^\S+/\S+: | \(after \d+ms in state \w+\)$", "", error.str())


def _refused(config: Mapping[str, Any], refusal: KafkaError) -> AccessError:
    reason = _reason(refusal)
    where = config["bootstrap.servers"]
    if refusal.code() == KafkaError._AUTHENTICATION:
        user = config.get("sasl.username", "us")
        return AccessError(
            f"the cluster at {where} refuses {user}: {reason}. Under [kafka], check sasl.username, "
            "sasl.password and sasl.mechanism"
        )
    if _ALERT in reason:
        return AccessError(
            f"the cluster at {where} refuses our certificate, or needs one: {reason}. Under [kafka], check "
            "ssl.certificate.location and ssl.key.location"
        )
    reason = _certificate_fault(config) or reason
    return AccessError(
        f"there is no TLS connection to the cluster at {where}: {reason}. Check bootstrap_servers, and "
        "ssl.ca.location under [kafka], the file with the certificate's issuer"
    )


def _certificate_fault(config: Mapping[str, Any]) -> str | None:
    """Repeat the TLS handshake in Python to get OpenSSL's verification error, which librdkafka omits."""
    file = config.get("ssl.ca.location")
    text = config.get("ssl.ca.pem")
    for host, port in _addresses(config):
        try:
            trusting = ssl.create_default_context(cafile=file, cadata=text)
            with (
                socket.create_connection((host, port), _LISTENER_TIMEOUT_S) as connection,
                trusting.wrap_socket(connection, server_hostname=host),
            ):
                pass
        except ssl.SSLCertVerificationError as error:
            return f"the certificate of {host}:{port} is refused: {error.verify_message.rstrip('.')}"
        except (OSError, ValueError):
            continue
    return None


class Listener(NamedTuple):
    """A listener's security protocol. `mechanisms` is None if it does not use SASL."""

    tls: bool
    mechanisms: tuple[str, ...] | None

    @property
    def protocol(self) -> str:
        """The value of security.protocol."""
        transport = "SSL" if self.tls else "PLAINTEXT"
        if self.mechanisms is None:
            return transport
        return f"SASL_{transport}"


def _refuse_other_protocol(config: Mapping[str, Any]) -> None:
    """Raise AccessError if the first listener that responds does not use the configured security.protocol."""
    said = str(config.get("security.protocol", "PLAINTEXT")).upper()
    for host, port in _addresses(config):
        listener = ask_listener(host, port)
        if listener is None:
            continue
        if listener.protocol != said:
            mechanisms = ""
            if listener.mechanisms:
                mechanisms = f" with sasl.mechanism {' or '.join(listener.mechanisms)}"
            raise AccessError(
                f"{host}:{port} speaks {listener.protocol}{mechanisms}, and security.protocol under [kafka] is {said}"
            )
        return


def ask_listener(host: str, port: int) -> Listener | None:
    """Send a SaslHandshake in plaintext, then over TLS. Return None if neither gets a Kafka response."""
    # The probe sends no secrets, so it can skip certificate verification.
    anybody = ssl.create_default_context()
    anybody.check_hostname = False
    anybody.verify_mode = ssl.CERT_NONE
    for tls in (False, True):
        try:
            with socket.create_connection((host, port), _LISTENER_TIMEOUT_S) as plain:
                connection = plain
                if tls:
                    connection = anybody.wrap_socket(plain, server_hostname=host)
                connection.sendall(_HANDSHAKE)
                return Listener(tls, _mechanisms(_exactly(connection, 4), connection))
        except (OSError, ValueError, struct.error):
            continue
    return None


def _mechanisms(size: bytes, connection: socket.socket) -> tuple[str, ...] | None:
    """Read a SaslHandshake response. Raises ValueError if it is malformed.

    After a 10-byte header (correlation id, error code, count) come the length-prefixed mechanism names.
    """
    (length,) = struct.unpack(">i", size)
    if not 10 <= length <= _ANSWER_MAX_BYTES:
        raise ValueError("no answer of Kafka's")
    answer = _exactly(connection, length)
    correlation, error, count = struct.unpack_from(">ihi", answer)
    if correlation != _CORRELATION:
        raise ValueError("no answer to this request")
    if error == _NO_SASL_HERE:
        return None
    names = []
    at = 10
    for _ in range(count):
        (size_of_name,) = struct.unpack_from(">h", answer, at)
        names.append(answer[at + 2 : at + 2 + size_of_name].decode())
        at += 2 + size_of_name
    return tuple(names)


def _exactly(connection: socket.socket, size: int) -> bytes:
    read = bytearray()
    while len(read) < size:
        part = connection.recv(size - len(read))
        if not part:
            raise ValueError("the connection was closed")
        read += part
    return bytes(read)


def _addresses(config: Mapping[str, Any]) -> Iterator[tuple[str, int]]:
    """Yield (host, port) for each `[protocol://]host[:port]` entry."""
    for server in str(config["bootstrap.servers"]).split(","):
        host, _, port = server.strip().rpartition("://")[2].rpartition(":")
        if port.isdigit():
            yield host.strip("[]"), int(port)
        elif port:
            # Without a colon, rpartition leaves the host name in `port`.
            yield port, _DEFAULT_PORT
