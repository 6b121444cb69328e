"""Add the fix to librdkafka's errors about the settings under [kafka], which state only the cause."""

import re
from difflib import get_close_matches

from epochfence.settings import Settings

_COMMON_PROPERTIES = (
    "security.protocol",
    "sasl.mechanism",
    "sasl.username",
    "sasl.password",
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.key.location",
    "ssl.key.password",
    "compression.type",
)
_HINT_BY_ERROR_TEXT = {
    "No such configuration property": "Use librdkafka's property names, some of which differ from the Java client's",
    'property "security.protocol"': "Use PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL",
    "SASL mechanism": "Without Kerberos, set sasl.mechanism to PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER",
    "JAAS": "Set sasl.username and sasl.password instead",
    "ssl.ca.location failed": "Check that it is the path of a readable PEM file",
    "ssl.certificate.location failed": "Check that it is the path of a readable PEM file",
    "ssl.key.location failed": "Check that it is the path of a readable PEM file, and check ssl.key.password",
}


def add_config_hint(message: str) -> str:
    unknown = re.search(r'No such configuration property: "(.+)"', message)
    if unknown and unknown[1] in Settings.model_fields:
        return f"{message}. It is a setting of epochfence: move its line above [kafka]"
    if unknown and (matches := get_close_matches(unknown[1].lower(), _COMMON_PROPERTIES, n=1, cutoff=0.8)):
        return f'{message}. Did you mean "{matches[0]}"?'
    hint = next((hint for text, hint in _HINT_BY_ERROR_TEXT.items() if text in message), None)
    return f"{message.rstrip('.')}. {hint}" if hint else message
