"""Creates the TLS certificate, SCRAM users and client config files for the secure local broker.

All files are in the broker's directory, and only its owner can read the secret ones:

    certificate.pem             the certificate that clients trust
    secrets/                    the broker's key, and that key's password
    clients/NAME.toml           settings of epochfence for the user NAME, with the password
    clients/NAME.properties     the same for Kafka's own tools and other clients in Java

The client files are the source of truth for passwords: every start reapplies them to the cluster.
"""

import re
import secrets
import ssl
import subprocess
import time
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from confluent_kafka import KafkaException
from confluent_kafka.admin import (
    AdminClient,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialAlteration,
    UserScramCredentialUpsertion,
)

from epochfence.broker.configuration import BROKER_NAME, SCRAM_MECHANISM, SUPERUSER, format_properties
from epochfence.broker.process import run_java_tool
from epochfence.errors import ClusterError, UsageError
from epochfence.log.kafka.propagation import wait_until_propagated
from epochfence.log.local_broker import CERTIFICATE, CLIENTS, KEYSTORE, KEYSTORE_PASSWORD
from epochfence.system.files import replace_file

_VALID_DAYS = 3650
_RENEWAL_MARGIN_S = 30 * 86_400
_EXTENSIONS = (
    "san=ip:127.0.0.1,dns:localhost",
    # Self-signed: clients trust the certificate as its own CA.
    "bc:c=ca:true",
    "ku:c=digitalSignature,keyCertSign",
    "eku=serverAuth,clientAuth",
)
_KEYTOOL_TIMEOUT_S = 60
_SCRAM_TIMEOUT_S = 10
_SCRAM_ITERATIONS = 4096
"""The minimum of Kafka. The passwords are long and random, so more iterations would only cost time."""


class BrokerSecurity:
    def __init__(self, directory: Path) -> None:
        self.clients_directory = directory / CLIENTS
        self._certificate = directory / CERTIFICATE
        self._keystore = directory / KEYSTORE
        self._password_file = directory / KEYSTORE_PASSWORD
        self._secrets_directory = self._keystore.parent

    def ensure_certificate(self, java_binary: str) -> None:
        """Create the broker's key and certificate, unless the existing one is valid for another month."""
        if self._keystore.exists() and _read_expiry_s(self._certificate) - time.time() > _RENEWAL_MARGIN_S:
            return
        for directory in (self._secrets_directory, self.clients_directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            directory.chmod(0o700)
        self._keystore.unlink(missing_ok=True)
        replace_file(self._password_file, secrets.token_hex(16), private=True)
        command = [java_binary, "-m", "java.base/sun.security.tools.keytool.Main"]  # keytool may not be on the PATH
        keystore_args = ["-alias", "broker", "-keystore", str(self._keystore)]
        keystore_args += ["-storepass:file", str(self._password_file)]
        generate_args = ["-genkeypair", "-storetype", "PKCS12", "-keyalg", "EC", "-groupname", "secp256r1"]
        generate_args += ["-dname", f"CN={BROKER_NAME}", "-validity", str(_VALID_DAYS)]
        generate_args += [arg for extension in _EXTENSIONS for arg in ("-ext", extension)]
        _run_keytool([*command, *generate_args, *keystore_args])
        self._keystore.chmod(0o600)
        self._certificate.write_text(_run_keytool([*command, "-exportcert", "-rfc", *keystore_args]))

    def read_tls_properties(self) -> dict[str, str]:
        """Return the broker's keystore and truststore properties, with paths relative to its directory."""
        directory = self._certificate.parent
        return {
            "ssl.keystore.location": str(self._keystore.relative_to(directory)),
            "ssl.keystore.password": self._password_file.read_text("ascii"),
            "ssl.truststore.location": self._certificate.name,
        }

    def read_superuser_config(self) -> dict[str, Any]:
        """Return the kafka-python options for connecting as the superuser."""
        return {
            "security_protocol": "SASL_SSL",
            "ssl_cafile": str(self._certificate),
            "sasl_mechanism": SCRAM_MECHANISM,
            "sasl_plain_username": SUPERUSER,
            "sasl_plain_password": self._read_or_generate_password(SUPERUSER),
        }

    def set_users(self, admin: AdminClient, names: Iterable[str], bootstrap_servers: str) -> None:
        """Set SCRAM passwords and write client files for `names` and all existing users. Raises ClusterError."""
        existing_users = {file.stem for file in self.clients_directory.glob("*.toml")}
        users = sorted({SUPERUSER, *names, *existing_users})
        passwords = {name: self._read_or_generate_password(name) for name in users}
        info = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, _SCRAM_ITERATIONS)
        upsertions: list[UserScramCredentialAlteration] = [
            UserScramCredentialUpsertion(name, info, password.encode()) for name, password in passwords.items()
        ]
        try:
            for future in admin.alter_user_scram_credentials(upsertions, request_timeout=_SCRAM_TIMEOUT_S).values():
                future.result(_SCRAM_TIMEOUT_S + 1)
            wait_until_propagated(lambda: passwords.keys() <= _fetch_users(admin))
        except (KafkaException, TimeoutError) as error:
            raise ClusterError(f"the broker's users could not be set: {error}") from None
        for name, password in passwords.items():
            self._write_client_files(name, password, bootstrap_servers)

    def _read_or_generate_password(self, name: str) -> str:
        try:
            kafka_config = tomllib.loads((self.clients_directory / f"{name}.toml").read_text("utf-8"))["kafka"]
            return str(kafka_config["sasl.password"] or secrets.token_urlsafe(24))
        except (OSError, ValueError, KeyError, TypeError):
            return secrets.token_urlsafe(24)

    def _write_client_files(self, name: str, password: str, bootstrap_servers: str) -> None:
        kafka_config = {
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": SCRAM_MECHANISM,
            "sasl.username": name,
            "sasl.password": password,
            "ssl.ca.location": str(self._certificate),
        }
        settings = [
            f"# The user {name} of the local broker. Written by each `epochfence broker start`: copy it to change it.",
            f'bootstrap_servers = "{bootstrap_servers}"',
            "",
            "[kafka]",
            *(f'"{key}" = {_quote_toml(value)}' for key, value in kafka_config.items()),
        ]
        replace_file(self.clients_directory / f"{name}.toml", "\n".join(settings) + "\n", private=True)
        module = "org.apache.kafka.common.security.scram.ScramLoginModule"
        properties = {
            "bootstrap.servers": bootstrap_servers,
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": SCRAM_MECHANISM,
            "sasl.jaas.config": f'{module} required username="{name}" password="{password}";',
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": str(self._certificate),
        }
        replace_file(self.clients_directory / f"{name}.properties", format_properties(properties), private=True)


def _quote_toml(value: str) -> str:
    return '"{}"'.format(value.replace("\\", "\\\\").replace('"', '\\"'))


def _read_expiry_s(certificate: Path) -> float:
    """Return the certificate's expiry as Unix time, or 0 if it is unreadable."""
    try:
        (decoded,) = ssl.create_default_context(cafile=certificate).get_ca_certs()
        return float(ssl.cert_time_to_seconds(str(decoded["notAfter"])))
    except (OSError, ValueError):
        return 0.0


def _fetch_users(admin: AdminClient) -> set[str]:
    future: Any = admin.describe_user_scram_credentials(request_timeout=_SCRAM_TIMEOUT_S)
    return set(future.result(_SCRAM_TIMEOUT_S + 1))


def _run_keytool(command: list[str]) -> str:
    try:
        result = run_java_tool(command, _KEYTOOL_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise ClusterError(f"Java's keytool took longer than {_KEYTOOL_TIMEOUT_S} s") from None
    if result.returncode != 0:
        output = re.sub(r"^keytool error: ", "", (result.stdout + result.stderr).strip()) or "no reason given"
        raise UsageError(f"Java's keytool cannot make the broker's certificate: {output.splitlines()[0]}")
    return result.stdout
