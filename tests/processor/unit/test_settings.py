"""Settings as people write them: read as they were meant, or refused with the file or the variable."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from epochfence.errors import UsageError
from epochfence.log.discovery import find_log
from epochfence.settings import Settings, load_settings
from epochfence.testing.brokers import skip_or_fail
from tests.support.processes.verbs import command_line, environment

ROOT = Path(__file__).parents[3]


def test_a_key_that_there_is_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("epochfence.toml").write_text('bootstrap_server = "kafka:9092"\n')
    with pytest.raises(UsageError) as raised:
        load_settings()
    assert str(raised.value) == (
        "invalid key in epochfence.toml: there is no setting `bootstrap_server`; did you mean `bootstrap_servers`? "
        'Example: bootstrap_servers = "kafka-1:9092,kafka-2:9092"'
    )
    Path("epochfence.toml").write_text('colour = "red"\nretention_ms = 0\n')
    with pytest.raises(UsageError) as raised:
        load_settings()
    assert str(raised.value) == (
        "invalid key in epochfence.toml: there is no setting `colour`; remove it, or use one of "
        f"{', '.join(Settings.model_fields)} (for Kafka client properties); "
        "invalid retention_ms in epochfence.toml: must be greater than or equal to 1 "
        "(in milliseconds). Example: retention_ms = 86400000"
    )


def test_a_variable_that_there_is_not_is_refused_in_one_line(tmp_path: Path) -> None:
    ran = subprocess.run(
        command_line("doctor", "--log", "file:none.epochfence"),
        env={**environment(), "EPOCHFENCE_TOPIC_PREFIXX": "secret", "EPOCHFENCE_BROKER_DIR": str(tmp_path)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    (line,) = ran.stderr.splitlines()
    assert ran.returncode == 2
    assert "variable EPOCHFENCE_TOPIC_PREFIXX: there is no setting `topic_prefixx`; did you mean" in line
    assert "secret" not in ran.stderr


def test_every_variable_of_this_repository_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    if not (ROOT / ".git").exists():
        skip_or_fail("not a git checkout")
    tracked = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    texts = [(ROOT / name).read_bytes() for name in tracked.split("\0") if name and (ROOT / name).is_file()]
    named = {name.decode() for text in texts for name in re.findall(rb"\bEPOCHFENCE_[A-Z0-9_]*[A-Z0-9]\b", text)}
    named -= {"EPOCHFENCE_TOPIC_PREFIXX", "EPOCHFENCE_BOOTSTRAP_SERVER"}
    assert len(named) > 10
    for name in named:
        monkeypatch.delenv(name, raising=False)
        if name.removeprefix("EPOCHFENCE_") not in ("CONFIG", "KAFKA", "LOG", "REFUSE_COPIED_EVENTS", "WATCHDOG"):
            monkeypatch.setenv(name, "10000")
    for name in ("METRICS_ADDRESS", "COMMIT_INTERVAL_MS", "RULES_VERSION", "STANDBY", "KEY_WRAPPER"):
        monkeypatch.delenv(f"EPOCHFENCE_{name}", raising=False)
    load_settings()


# ---- what a file may look like -----------------------------------------------------------------------------------


@pytest.fixture
def saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """epochfence.toml in the working directory, not there yet. Nothing else says any setting."""
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("EPOCHFENCE_")]:
        monkeypatch.delenv(name)
    return tmp_path / "epochfence.toml"


TEXT = 'retention_ms = 7000\ntopic_prefix = "für."\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_a_file_is_read_however_an_editor_saved_it(saved: Path, encoding: str, line_end: str) -> None:
    saved.write_bytes(TEXT.replace("\n", line_end).encode(encoding))
    assert (load_settings().retention_ms, load_settings().topic_prefix) == (7000, "für.")


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (TEXT.encode("cp1252"), "line 2 is not in UTF-8"),
        (b"retention_ms 7000", "Expected '=' after a key in a key/value pair (at line 1"),
        (b"a = " + b"[" * 100_000, "nested too deep"),
        (b"retention_ms = true", "retention_ms in epochfence.toml: must be a valid integer, not a boolean"),
        (b"retention_ms = 1.5", "retention_ms in epochfence.toml: must be a valid integer"),
        (b'store_directory = "~nobody-of-that-name/store"', "the home directory is not known"),
    ],
    ids=range(6),
)
def test_a_file_that_does_not_fit_is_named_with_the_cause(saved: Path, content: bytes, why: str) -> None:
    saved.write_bytes(content)
    with pytest.raises(UsageError) as raised:
        load_settings()
    assert why in str(raised.value)
    assert "epochfence.toml" in str(raised.value) or "~nobody" in str(raised.value)


def test_a_directory_or_broken_link_in_place_of_the_file_is_refused(saved: Path) -> None:
    """Docker makes a directory where a mounted file is missing."""
    saved.mkdir()
    with pytest.raises(UsageError, match=r"cannot read epochfence\.toml: Is a directory"):
        load_settings()
    saved.rmdir()
    saved.symlink_to("nowhere")
    with pytest.raises(UsageError, match=r"cannot read epochfence\.toml: No such file"):
        load_settings()


@pytest.mark.skipif(not Path("/proc/self/mem").exists(), reason="needs a file that even root cannot read")
def test_a_file_that_cannot_be_read_is_named(saved: Path) -> None:
    saved.symlink_to("/proc/self/mem")
    with pytest.raises(UsageError, match=r"cannot read epochfence\.toml: Input/output error"):
        load_settings()


def test_properties_of_librdkafka_with_and_without_quotes(saved: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved.write_text('[kafka]\nsecurity.protocol = "SSL"\n"linger.ms" = 5\nssl.ca.location = "~/ca.pem"\ndebug = ""\n')
    wanted = {"security.protocol": "SSL", "linger.ms": 5, "ssl.ca.location": str(Path.home() / "ca.pem"), "debug": ""}
    assert load_settings().kafka == wanted
    monkeypatch.setenv("EPOCHFENCE_KAFKA", '{"security.protocol": "PLAINTEXT"}')
    assert load_settings().kafka == {**wanted, "security.protocol": "PLAINTEXT"}
    monkeypatch.setenv("EPOCHFENCE_KAFKA", "security.protocol=SSL")
    with pytest.raises(UsageError, match="EPOCHFENCE_KAFKA cannot be read: it must be a JSON object"):
        load_settings()


def test_names_may_have_any_case_but_not_two(saved: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved.write_text('Topic_Prefix = "shop."')
    monkeypatch.setenv("epochfence_slot", "east")
    assert (load_settings().topic_prefix, load_settings().slot) == ("shop.", "east")
    saved.write_text('Topic_Prefix = "shop."\ntopic_prefix = "bank."')
    with pytest.raises(UsageError, match="Topic_Prefix"):
        load_settings()


def test_an_empty_variable_is_unset(saved: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in Settings.model_fields:
        monkeypatch.setenv(f"EPOCHFENCE_{name.upper()}", "")
    monkeypatch.setenv("EPOCHFENCE_CONFIG", "")
    assert load_settings() == Settings.model_construct(metrics_address="")  # empty has always meant: nowhere
    saved.write_text('retention_ms = 7000\nstore_directory = ""\n')
    assert (load_settings().retention_ms, load_settings().store_directory) == (7000, None)


def test_a_variable_that_does_not_fit_is_named(saved: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved.write_text(TEXT)
    monkeypatch.setenv("EPOCHFENCE_RETENTION_MS", "true")
    with pytest.raises(UsageError, match="invalid EPOCHFENCE_RETENTION_MS: must be a valid integer"):
        load_settings()
    assert load_settings(retention_ms=5).retention_ms == 5
    monkeypatch.setenv("EPOCHFENCE_RETENTION_MS", " 8000\r")
    monkeypatch.setenv("EPOCHFENCE_BOOTSTRAP_SERVERS", '"kafka:9092"\r')  # as `docker run --env-file` passes it
    monkeypatch.setenv("EPOCHFENCE_STORE_DIRECTORY", "~/store")
    settings = load_settings()
    assert (settings.retention_ms, settings.bootstrap_servers) == (8000, "kafka:9092")
    assert settings.store_directory == Path.home() / "store"


def test_another_file(saved: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved.write_text("retention_ms = 1\n")
    Path("other.toml").write_text("retention_ms = 2\n")
    monkeypatch.setenv("EPOCHFENCE_CONFIG", "other.toml")
    assert load_settings().retention_ms == 2
    monkeypatch.setenv("EPOCHFENCE_CONFIG", "missing.toml")
    with pytest.raises(UsageError, match=r"cannot read missing\.toml: No such file"):
        load_settings()


def test_secrets_are_not_shown_with_the_settings() -> None:
    settings = load_settings(kafka={"security.protocol": "SASL_SSL", "sasl.password": "hidden"})
    assert settings.kafka["sasl.password"] == "hidden"
    assert "hidden" not in f"{settings!r} {settings}"


# ---- what would be ignored or misread ------------------------------------------------------------------------------


@pytest.mark.parametrize("load", [load_settings, Settings])
@pytest.mark.parametrize(
    ("name", "fix"),
    [("sasl.password", "SASL_SSL"), ("ssl.key.password", "SSL"), ("enable.ssl.certificate.verification", "SSL")],
)
def test_security_properties_need_a_protocol(load, name: str, fix: str) -> None:
    load(kafka={name: "hidden", "security.protocol": "PLAINTEXT"})
    load(kafka={name: "hidden"}, token_provider="auth:token")
    with pytest.raises(UsageError, match=f'add "security.protocol" = "{fix}"') as raised:
        load(kafka={name: "hidden"})
    assert "hidden" not in str(raised.value)


def test_the_protocol_and_the_login_may_have_different_sources(saved: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EPOCHFENCE_KAFKA", '{"sasl.username": "shop"}')
    saved.write_text('[kafka]\n"security.protocol" = "SASL_SSL"')
    assert load_settings().kafka == {"sasl.username": "shop", "security.protocol": "SASL_SSL"}


@pytest.mark.parametrize("load", [load_settings, Settings])
@pytest.mark.parametrize("name", ["SECURITY_PROTOCOL", "KAFKA__SASL_PASSWORD", "RETENTION", "METRICS_PORT", "slots"])
def test_an_unknown_variable_is_refused_unless_it_is_empty(load, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(f"EPOCHFENCE_{name}", "")
    load()
    monkeypatch.setenv(f"EPOCHFENCE_{name}", "4711")
    with pytest.raises(UsageError, match=f"EPOCHFENCE_{name}: there is no setting") as raised:
        load()
    assert "4711" not in str(raised.value)


@pytest.mark.parametrize("service", ["", "PUBLISHER_", "KAFKA_", "LOG_", "KAFKA_BOOTSTRAP_0_"])
def test_the_variables_of_a_kubernetes_service_are_ignored(service: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = load_settings()
    variables = {
        "SERVICE_HOST": "10.0.0.11",
        "SERVICE_PORT": "9464",
        "SERVICE_PORT_HTTP_METRICS": "9464",
        "PORT": "tcp://10.0.0.11:9464",
        "PORT_9464_TCP": "tcp://10.0.0.11:9464",
        "PORT_9464_TCP_PROTO": "tcp",
        "PORT_9464_TCP_PORT": "9464",
        "PORT_53_UDP_ADDR": "10.0.0.11",
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"EPOCHFENCE_{service}{name}", value)
    assert load_settings() == expected


def test_a_value_without_its_name_is_refused() -> None:
    with pytest.raises(UsageError, match="only by name"):
        Settings("kafka:9092")


def test_a_setting_that_slipped_under_the_kafka_table_is_refused() -> None:
    with pytest.raises(UsageError, match=r"log is under \[kafka].*move it above"):
        load_settings(kafka={"client.id": "shop", "log": "file:restored.epochfence"})


def test_a_unit_that_librdkafka_would_ignore_is_refused() -> None:
    load_settings(kafka={"linger.ms": "5ms", "fetch.wait.max.ms": 5})
    with pytest.raises(UsageError, match=r"linger\.ms under \[kafka] takes no unit"):
        load_settings(kafka={"linger.ms": "5s"})


@pytest.mark.parametrize("name", ["retention_ms", "outcomes_retention_ms"])
@pytest.mark.parametrize("seconds", [43_200, 86_400, 604_800, 2_592_000, 31_536_000])
def test_a_retention_in_seconds_is_refused(name: str, seconds: int) -> None:
    with pytest.raises(UsageError, match=f"write {name} = {seconds}000"):
        load_settings(**{name: seconds})
    for value in (seconds * 1000, seconds + 1, 90_000, 3_600_000):
        assert getattr(load_settings(**{name: value}), name) == value


@pytest.mark.parametrize(
    ("name", "unrelated", "text"),
    [
        (".env", "# EPOCHFENCE_LOG=file:a\nEPOCHFENCE_LOG=\nA=1", "export EPOCHFENCE_BOOTSTRAP_SERVERS=kafka:9092"),
        ("pyproject.toml", "[tool.ruff]", '[tool.epochfence]\nlog = "file:a"'),
    ],
)
def test_no_default_log_replaces_one_that_an_unread_file_names(saved, monkeypatch, name, unrelated, text) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(saved.parent))
    monkeypatch.setenv("EPOCHFENCE_BROKER_DIR", str(saved.parent / "broker"))
    Path(name).write_text(unrelated)
    assert find_log(load_settings()).startswith("file:")
    Path(name).write_text(text)
    with pytest.raises(UsageError, match=f"does not read its settings in {name}: export"):
        find_log(load_settings())
    assert find_log(load_settings(log="file:named")).endswith("/named")
