"""Errors about the settings under [kafka] name the fix."""

import pytest
from confluent_kafka import Producer

from epochfence.errors import UsageError
from epochfence.log.kafka.options import open_client


@pytest.mark.parametrize(
    ("config", "hint"),
    [
        ({"security_protocol": "SSL"}, 'Did you mean "security.protocol"'),
        ({"sasl.user": "ada"}, 'Did you mean "sasl.username"'),
        ({"sasl_plain_username": "ada"}, 'Did you mean "sasl.username"'),
        ({"sasl_oauthbearer_client_id": "a"}, "which have dots"),
        ({"ssl_keystore_password": "a"}, "which have dots"),
        ({"ssl_crl_location": "a"}, "which have dots"),
        ({"compression_level": 1}, "which have dots"),
        ({"max.block.ms": 1}, "librdkafka's property names"),
        ({"security.protocol": "TLS"}, "or SASL_SSL"),
        ({"sasl.jaas.config": "x"}, "Set sasl.username"),
        ({"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "password"}, "SCRAM-SHA-512"),
        ({"security.protocol": "SSL", "ssl.ca.location": "missing.pem"}, "readable PEM file"),
    ],
)
def test_a_rejected_setting_gets_a_hint(config, hint):
    with pytest.raises(UsageError, match=hint):
        open_client(Producer, config)
