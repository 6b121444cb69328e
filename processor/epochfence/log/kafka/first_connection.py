"""Connects to a cluster for the first time. If that fails, it finds the reason within a second or two.

librdkafka keeps trying whatever the cluster answers, and a request ends with a timeout without a reason. But librdkafka
reports error events meanwhile:

1. `_AUTHENTICATION` means that the cluster refuses the user or the mechanism, `_SSL` that a certificate cannot be
   verified.
2. With the wrong security.protocol the cluster closes every connection without an answer. Then one request asks the
   listener which protocol it speaks.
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
"""The answer of a listener that needs no user."""
_OTHERS_S = 1.0
"""After one broker has refused this client, the others have this time to accept it."""
_LISTENER_AFTER_S = 0.5
"""A starting broker closes connections too, so they mean nothing for this time."""
_LISTENER_TIMEOUT_S = 1.0
_DEFAULT_PORT = 9092

# SaslHandshake, version 1, without a client id, for the mechanism ''. No mechanism has this name. So a listener with
# SASL answers with its mechanisms, and another one answers that SASL is not allowed here.
_CORRELATION = 1
_HANDSHAKE = struct.pack(">ihhihh", 12, 17, 1, _CORRELATION, -1, 0)
_NO_SASL_HERE = 34
"""Kafka's ILLEGAL_SASL_STATE."""
_ANSWER_MAX_BYTES = 10_000


def open_admin(settings: Settings, bootstrap: str) -> AdminClient:
    """An admin client that has reached the cluster. It continues after a restart of the brokers.

    Raises AccessError if the cluster refuses the client or speaks another security protocol; the message names the
    settings. Raises ClusterError if no broker answers within ANSWER_TIMEOUT_S.
    """
    heard: list[KafkaError] = []
    config = admin_config(settings, bootstrap)
    admin = open_client(AdminClient, {**config, "error_cb": heard.append})
    try:
        _reach(weakref.proxy(admin), config, heard)
        return lasting_admin(config, admin)
    finally:
        # The traceback of an error keeps the variables of both functions. A client would go on connecting there.
        del admin


def _reach(admin: AdminClient, config: Mapping[str, Any], heard: list[KafkaError]) -> None:
    """Wait for the first answer. Each poll adds the client's errors to `heard`."""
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
        # The request itself only reports that its time is over.
        reasons = [_reason(error) for error in heard if error.code() != KafkaError._ALL_BROKERS_DOWN]
        raise no_answer(
            f"reach the cluster at {config['bootstrap.servers']}",
            next(iter(reasons), f"no answer in {ANSWER_TIMEOUT_S:.0f} s"),
        )


def _refuses_us(error: KafkaError) -> bool:
    """Whether the error is about credentials. A lost connection has the same codes."""
    if _ALERT in error.str():
        return True
    return error.code() in (KafkaError._AUTHENTICATION, KafkaError._SSL) and _LOST.search(error.str()) is None


def _reason(error: KafkaError) -> str:
    """The cause in librdkafka's message, without the place and the state of the connection."""
    return re.sub(r"^\S+/\S+: | \(after \d+ms in state \w+\)$", "", error.str())


def _refused(config: Mapping[str, Any], refusal: KafkaError) -> AccessError:
    """The error for a login or a TLS handshake that has failed, with the options to check."""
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
    """The fault of the cluster's certificate in OpenSSL's words, because librdkafka does not name it."""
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


# ---- the protocol of a listener -----------------------------------------------------------------------------------


class Listener(NamedTuple):
    """The protocol of a listener. `mechanisms` are its SASL mechanisms, or None if it needs no user."""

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
    """Raise AccessError if the cluster speaks another security protocol than the settings name."""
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
    """Ask for SASL without TLS, then with it. None if the answer is not in Kafka's protocol."""
    anybody = ssl.create_default_context()  # this sends no secret, so it accepts any certificate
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
    """Read the answer to a SaslHandshake. Raises ValueError for any other bytes."""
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
    """The bootstrap servers: host:port, with an optional protocol:// before it; without a port it is 9092."""
    for server in str(config["bootstrap.servers"]).split(","):
        host, _, port = server.strip().rpartition("://")[2].rpartition(":")
        if port.isdigit():
            yield host.strip("[]"), int(port)
        elif port:
            yield port, _DEFAULT_PORT
