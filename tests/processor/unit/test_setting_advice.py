"""Every error about a setting ends with a fix for that setting, and an input without effect is reported."""

import os
import sys
from pathlib import Path

import pytest
from confluent_kafka import Producer
from typer.testing import CliRunner

from epochfence.cli import topics
from epochfence.errors import UsageError
from epochfence.log.kafka.oauth_tokens import TokenProvider
from epochfence.log.kafka.options import open_client
from epochfence.settings import Settings, load_settings


@pytest.fixture(autouse=True)
def no_other_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("EPOCHFENCE_")]:
        monkeypatch.delenv(name)


def load(text):
    Path("epochfence.toml").write_text(text)
    return load_settings()


@pytest.mark.parametrize("name", Settings.model_fields)
def test_each_mistake_ends_with_a_working_example_of_its_setting(name, caplog):
    mistakes = [f"{name}x"]
    if name not in ("skip_topic_settings", "digest_keys"):  # a list of strings is valid for these
        mistakes.append(name)
    if "_" in name:
        mistakes.append(name.replace("_", "-"))
    for mistake in mistakes:
        with pytest.raises(UsageError, match=f"Example: {name} = ") as raised:
            load(f'{mistake} = ["hidden"]')
        assert "hidden" not in str(raised.value)
        needed = 'keyring = "agent.keyring"\n' if name == "key_wrapper" else ""
        assert name in load(needed + str(raised.value).rpartition("Example: ")[2]).model_fields_set
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ('console_token = "a"', "variable EPOCHFENCE_CONSOLE_TOKEN"),
    ],
)
def test_text_that_belongs_elsewhere(text, fix):
    with pytest.raises(UsageError, match=fix):
        load(text)


@pytest.mark.parametrize(
    "name", ["security_protocol", "ssl.ca.location", "ssl.certificate.location", "ssl.key.location", "ssl.key.pem"]
)
def test_a_property_that_librdkafka_rejects_is_named_without_its_value(name):
    with pytest.raises(UsageError, match=rf"{name}.*CONFIGURATION\.md") as raised:
        open_client(Producer, {"security.protocol": "SSL", name: "hidden"})
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize(
    ("reference", "fix"),
    [
        ("auth.py:token", "No module named 'auth'"),
        ("shlex:qoute", "no attribute 'qoute'"),
        ("absent.auth:token", "PYTHONPATH"),
        ("broken_auth:token", "No module named 'absent'"),
        ("os:sep", "def fetch_token"),
    ],
)
def test_a_token_provider_that_cannot_be_imported_shows_the_cause(reference, fix, tmp_path, monkeypatch):
    Path("broken_auth.py").write_text("import absent")
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    with pytest.raises(UsageError, match=fix):
        TokenProvider(reference)


@pytest.mark.parametrize(
    ("correct", "mistake", "warning"),
    [
        ("print --for strimzi --strimzi-cluster a", "print --strimzi-cluster a", "without --for strimzi"),
        ("acls --format strimzi --strimzi-cluster a", "acls --strimzi-cluster a", "without --format strimzi"),
        ("print --command-config a", "print --command-config a --for terraform", "is ignored"),
        ("acls --command-config a", "acls --command-config a.toml", "use --config"),
        ("acls --json", "acls --json --format strimzi", "overrides --format"),
        ("acls --principal agent=User:CN=a,O=b", "acls --principal agent=User:a,User:b", "once for each user"),
    ],
)
def test_an_option_of_topics_without_its_effect_is_reported(correct, mistake, warning):
    result = CliRunner().invoke(topics.topics, correct)
    assert (result.exit_code, "epochfence: " in result.output) == (0, False)
    result = CliRunner().invoke(topics.topics, mistake)
    assert (result.exit_code, warning in result.output) == (0, True)
