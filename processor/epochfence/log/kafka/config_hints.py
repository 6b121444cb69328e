"""Add the fix to librdkafka's errors about the settings under [kafka], which state only the cause."""

import os
import re
from collections.abc import Mapping

from epochfence.settings import Settings
from epochfence.text.local_paths import is_url
from epochfence.text.setting_hints import find_similar_name

_VALUE_BY_PROPERTY = {
    "security.protocol": "PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL",
    "sasl.mechanism": "PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER",
    "sasl.username": "the user name or API key",
    "sasl.password": "the password or API secret",
    "ssl.ca.location": "the path of a readable PEM file",
    "ssl.certificate.location": "the path of a readable PEM file",
    "ssl.key.location": "the path of a readable PEM file, with ssl.key.password if it is encrypted",
    "ssl.key.password": "the private key's password",
    "ssl.keystore.location": "the path of a PKCS#12 file (not JKS), with ssl.keystore.password",
    "ssl.ca.pem": "PEM text. A path goes in ssl.ca.location",
    "ssl.certificate.pem": "PEM text. A path goes in ssl.certificate.location",
    "ssl.key.pem": "PEM text. A path goes in ssl.key.location",
    "ssl.endpoint.identification.algorithm": "https or none",
    "compression.type": "none, gzip, snappy, lz4 or zstd",
    "client.id": "any name",
    "linger.ms": "a number of milliseconds",
    "debug": 'one string, such as "broker,security"',
}
_PROPERTY_BY_KAFKA_PYTHON_NAME = {
    "sasl_plain_username": "sasl.username",
    "sasl_plain_password": "sasl.password",
    "ssl_cafile": "ssl.ca.location",
    "ssl_certfile": "ssl.certificate.location",
    "ssl_keyfile": "ssl.key.location",
    "ssl_password": "ssl.key.password",
}
_HINT_BY_ERROR_TEXT = {
    "SASL mechanism": f"Without Kerberos, set sasl.mechanism to {_VALUE_BY_PROPERTY['sasl.mechanism']}. For AWS IAM, "
    "use OAUTHBEARER with the setting token_provider",
    "JAAS": "Set sasl.username and sasl.password instead",
}


def add_config_hint(message: str, config: Mapping[str, object]) -> str:
    """The hint never quotes a value of `config`, which may be secret."""
    return f"{message.rstrip('.')}. {_find_hint(message, config)}".rstrip()


def _find_hint(message: str, config: Mapping[str, object]) -> str:
    if unknown := re.search(r'No such configuration property: "(.+)"', message):
        return _explain_unknown_property(unknown[1])
    for text, hint in _HINT_BY_ERROR_TEXT.items():
        if text in message:
            return hint
    message = message.replace("compression.codec", "compression.type").replace("queue.buffering.max.ms", "linger.ms")
    for name, expected in _VALUE_BY_PROPERTY.items():
        if name in config and name in message:
            return _check_path(name, str(config[name])) + f"{name} takes {expected}"
    return ""


def _check_path(name: str, value: str) -> str:
    if not name.endswith(".location") or os.path.exists(value):  # noqa: PTH110 - Path.exists raises for a long text
        return ""
    if "-----BEGIN" in value and (pem_name := name.replace(".location", ".pem")) in _VALUE_BY_PROPERTY:
        return f"The value is PEM text, which goes in {pem_name}. "
    if is_url(value):
        return "The value must be a local path, not a URL. "
    return "The file was not found (a relative path starts at the working directory, and $NAME is not expanded). "


def _explain_unknown_property(name: str) -> str:
    # With dots, the name may be a valid property that is not listed here, so a similar one would mislead.
    guess = name.lower().replace("_", ".") if "_" in name else find_similar_name(name, _VALUE_BY_PROPERTY)
    if (match := _PROPERTY_BY_KAFKA_PYTHON_NAME.get(name, guess)) in _VALUE_BY_PROPERTY:
        return f'Did you mean "{match}"? It takes {_VALUE_BY_PROPERTY[match]}'
    if setting := find_similar_name(name, Settings.model_fields):
        return f"If you mean epochfence's setting `{setting}`, write that above [kafka]"
    return (
        "Remove it, or use one of librdkafka's property names, which have dots and may differ from other clients': "
        "https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md"
    )
