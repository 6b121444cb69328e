"""Load settings from `epochfence.toml`, `EPOCHFENCE_*` environment variables and explicit options.

Later sources in that list take precedence. Set `EPOCHFENCE_CONFIG` to use a different file.
"""

import json
import os
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from pydantic import Field, ValidationError, ValidationInfo, field_validator
from pydantic_core import ErrorDetails, PydanticCustomError
from pydantic_settings import BaseSettings, InitSettingsSource, PydanticBaseSettingsSource, SettingsConfigDict

from epochfence.errors import SettingsError, UsageError
from epochfence.logger import Logger
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.text.input import CONFIG_VARIABLE, expand_home, read_file
from epochfence.text.setting_hints import explain_unexpanded, find_similar_name
from epochfence.text.time_units import suspect_round_seconds
from epochfence.text.toml_text import explain_toml_error

log = Logger()

_Syntax = Literal["file", "variable", "keyword"]

SETTINGS_FILE = Path("epochfence.toml")
_ENV_PREFIX = "EPOCHFENCE_"
_VARIABLE_ONLY = ("config", "broker_dir", "kafka_image", "mcp_token", "webhook", "console_token", "test_cluster")
"""Documented variables that have no key in the settings file."""
_NON_SETTING_VARIABLES = re.compile(
    "|".join(_VARIABLE_ONLY).upper()
    # For builds and tests.
    + r"|BASE_IMAGE|COMPILE|TEST_.*|REQUIRE_ALL_RINGS|RING_CLUSTER|KILL_(EVERY|ROUNDS)|JAVA21_HOME"
    # Kubernetes sets these for a service with a name like `epochfence…`.
    r"|(.*_)?SERVICE_(HOST|PORT.*)|(.*_)?PORT(_[0-9]+_.*)?"
)
"""Known `EPOCHFENCE_*` variables that are not settings, and so cause no warning."""
_PATH_PROPERTIES = re.compile(r".*\.(location|keytab)")
"""librdkafka properties whose values are file paths."""
_ADDRESS_PATTERN = r"^$|^([^\s:\[\]/@]+|\[[0-9a-fA-F:.]+\]):[0-9]{1,5}$"
_LOG_LOCATION_SETTINGS = ("bootstrap_servers", "log")
"""Mutually exclusive: the event log is either on Kafka or in a file."""
_LONG_DURATIONS = ("retention_ms", "watchdog_grace_ms", "max_timeout_wait_ms")
"""Checked for a wrong unit. The other times are short, or have a minimum that rejects seconds."""
_EXAMPLES = {
    "bootstrap_servers": '"kafka-1:9092,kafka-2:9092"',
    "log": '"file:agent.epochfence"',
    "topic_prefix": '"billing."',
    "store_directory": '"/var/lib/epochfence"',
    "schema_registry_url": '"http://registry:8081"',
    "skip_topic_settings": '["segment.ms"]',
    "token_provider": '"auth:fetch_token"',
    "kafka": '{ "security.protocol" = "SSL" }',
}
"""In TOML. For any other setting, the example is its default."""
_FORMAT_ADVICE = {
    "log": "write file:PATH for the event log. For Kafka, use --bootstrap-servers or `bootstrap_servers`",
    "slot": "write one string of 1 to 64 letters, digits, dots, hyphens or underscores",
    "metrics_address": "write HOST:PORT, or an empty value to turn metrics off",
    "token_provider": "write MODULE:FUNCTION, without a directory, .py or parentheses",
    "kafka": "write client properties as a [kafka] table, or as JSON in a variable. Brokers go in `bootstrap_servers`",
    "store_directory": "write the directory's path in quotes, or remove the setting",
    "bootstrap_servers": "write one string",
    "schema_registry_url": "write one URL, or remove the setting",
    "rules_version": f"write an integer from 1 to {RULES_VERSION}, or remove the setting to use the newest rules",
}
_UNKNOWN_SETTING_ADVICE = {
    r"(num_)?partitions": "use `epochfence topics apply --partitions N`",
    r"replication(_factor)?": "use `epochfence topics apply --replication N`",
    r"(num_)?workers": "use `epochfence run --workers N`",
    r"listen|webhook|exec|older[_-]than|since|until|json|follow|apply": "remove it, and pass --{option} to the command",
    r"profiles?|env(ironments?)?|dev(elopment)?|local|test|staging|prod(uction)?": (
        "write one file for each environment, with its settings outside any table, and choose it with --config FILE"
    ),
    r"(schema_)?registry_(user.*|password|.*auth.*)": "put it in `schema_registry_url`: https://USER:PASSWORD@HOST",
    r"(config|settings)_(file|path)": "name the settings file with --config or EPOCHFENCE_CONFIG",
    r"(default_|call_|tool_)?timeout(_m?s)?": "set a timeout on each tool: timeout= in Python, timeout_s for MCP",
    r"log_?level|debug|verbose": "remove it. In Python, set the level of logging.getLogger('epochfence')",
    r"(kafka_+)?((sasl|ssl|tls|security|client|compression)(_.*)?|user(name)?|password|api_(key|secret))": (
        'put Kafka client properties under [kafka], as in "sasl.username" = "alice", or in EPOCHFENCE_KAFKA as JSON'
    ),
    r"epochfence|settings|tool|default|general|processor": "put settings at the top of the file, outside any table",
    r"server|tools": "pass an MCP config as `epochfence mcp FILE`, not with --config or EPOCHFENCE_CONFIG",
}
"""Keyed by a pattern for the unknown name. `{option}` is that name with hyphens."""
_SETTING_BY_SYNONYM = {
    r"(kafka_)?(brokers?|servers|host|url)": "bootstrap_servers",
    r"(log_)?(file|path|dir)|db|database": "log",
    r"(metrics_)?port": "metrics_address",
}


class Settings(BaseSettings):
    """All settings of an operator. Times are in ms, sizes in bytes."""

    # Compose passes an unset variable as an empty one. Windows leaves white space at the end of lines.
    model_config = SettingsConfigDict(
        env_prefix=_ENV_PREFIX, env_ignore_empty=True, extra="forbid", str_strip_whitespace=True
    )

    bootstrap_servers: str | None = None
    """Comma-separated `host:port` list of Kafka brokers. Unset: the local broker, else a file."""
    log: str | None = Field(default=None, pattern=r"^file:.")
    """A local file log instead of Kafka, such as `file:agent.epochfence`."""
    topic_prefix: str = "epochfence."
    """Namespace for all topics, consumer groups and transactional ids."""
    slot: str = Field(default="main", pattern=r"^[A-Za-z0-9._-]{1,64}$")
    """Unique, stable name of this processor. It determines its transactional ids and static group membership."""
    retention_ms: int = Field(default=86_400_000, ge=1)
    """Deduplication window: the TTL of a closed call, and a ToolCall's maximum age. Unset on a file: no limit."""
    max_body_bytes: int = Field(default=262_144, ge=1, le=1_000_000)
    """Maximum size of an event's arguments or payload."""
    rules_version: int = Field(default=RULES_VERSION, ge=1, le=RULES_VERSION)
    """Version of the protocol's rules. Set an older version only during an upgrade."""
    commit_interval_ms: int = Field(default=100, ge=1, le=5_000)
    """Maximum time from a transaction's first decision to its commit, except under a backlog."""
    transaction_timeout_ms: int = Field(default=10_000, ge=2_000, le=900_000)
    """Time after which Kafka aborts a stalled processor's transaction."""
    session_timeout_ms: int = Field(default=10_000, ge=6_000, le=1_800_000)
    """Time after which an unresponsive processor's partitions are rebalanced to others."""
    watchdog: bool = True
    """Time out overdue epochs, so that calls end even if their planner has crashed."""
    watchdog_grace_ms: int = Field(default=30_000, ge=100)
    """Grace period after a call's timeout before the watchdog acts. Also its retry interval."""
    max_timeout_wait_ms: int = Field(default=960_000, ge=1_000)
    """Longest wait of a timeout for answers behind an open transaction. Keep it above `transaction.max.timeout.ms`."""
    refuse_copied_events: bool = True
    """Do not start on a new log whose events look like a mirrored copy. Turn it off only for hand-written events."""
    store_directory: Path | None = None
    """On-disk state store for closed calls that do not fit in memory. Needs the `store` extra."""
    metrics_address: str = Field(default="127.0.0.1:9464", pattern=_ADDRESS_PATTERN)
    """`host:port` of /metrics, /ready and /live. Worker K uses the port + K, port 0 is any free port. Empty: off."""
    error_messages: bool = True
    """Store the messages of tool and undo errors in the log. False: only the exception class."""
    schema_registry_url: str | None = None
    """Schema registry for events in Confluent's wire format. Needs the `registry` extra."""
    skip_topic_settings: list[str] | str = Field(default_factory=list)
    """Topic settings that the cluster refuses or ignores, such as `segment.ms`. `topics` does not set them."""
    token_provider: str | None = Field(default=None, pattern=r"^[\w.]+:[\w.]+$")
    """`module:function` that returns a token for SASL OAUTHBEARER, such as one of Amazon MSK."""
    kafka: dict[str, Any] = Field(default_factory=dict, repr=False)  # may contain a password
    """librdkafka properties for every client, such as TLS and SASL. Those that the protocol relies on are fixed."""

    if not TYPE_CHECKING:

        @wraps(BaseSettings.__init__)
        def __init__(self, /, *args, **values):
            if args and not isinstance(args[0], int | None):  # pydantic takes it as the flag `_case_sensitive`
                advice = 'Settings takes values only by name: write load_settings(bootstrap_servers="HOST:PORT")'
                log.warning("an argument looks wrong", what_to_do=advice)
            try:
                super().__init__(*args, **values)
            except ValidationError as error:
                if type(self) is Settings:  # the advice does not cover the fields of a subclass
                    error.add_note(str(SettingsError([_explain_error(detail, values) for detail in error.errors()])))
                raise

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        # Empty variables are normally ignored, but an empty metrics address turns the endpoint off.
        variable = _find_env_variable("metrics_address")
        is_empty = variable is not None and not os.environ[variable]
        metrics_override = InitSettingsSource(settings_cls, {"metrics_address": ""} if is_empty else {})
        file_settings = InitSettingsSource(settings_cls, _read_settings_file())
        locations_by_source = (
            {name for name in _LOG_LOCATION_SETTINGS if init_settings().get(name) is not None},
            {name for name in _LOG_LOCATION_SETTINGS if os.environ.get(_find_env_variable(name) or "")},
            {name for name in _LOG_LOCATION_SETTINGS if file_settings().get(name)},
        )
        location_override = InitSettingsSource(settings_cls, _unset_other_log_location(locations_by_source))
        return init_settings, location_override, metrics_override, env_settings, file_settings

    @field_validator("*", mode="before")
    @classmethod
    def _normalize_value(cls, value: Any, info: ValidationInfo) -> Any:
        """Strip quotes left by `docker run --env-file`, and reject booleans that pydantic would coerce to int."""
        text = value.strip() if isinstance(value, str) else ""
        if len(text) > 1 and text[0] in "\"'" and text[-1] == text[0]:
            return text[1:-1]
        if isinstance(value, bool) and cls.model_fields[str(info.field_name)].annotation is int:
            raise PydanticCustomError("int_type", "Input should be a valid integer, not a boolean")
        return value

    @field_validator("store_directory", "schema_registry_url", "token_provider", *_LOG_LOCATION_SETTINGS, mode="before")
    @classmethod
    def _empty_is_unset(cls, value: Any) -> Any:
        return None if value == "" else value

    @field_validator("skip_topic_settings", mode="before")
    @classmethod
    def _split_comma_list(cls, value: Any) -> list[str]:
        """Accept a comma-separated string. The field's type includes `str` so that pydantic does not require JSON."""
        if isinstance(value, list | tuple):
            return list(map(str, value))
        return re.findall(r"[^\s,\"']+", str(value))

    @field_validator("store_directory")
    @classmethod
    def _expand_home(cls, value: Path | None) -> Path | None:
        return None if value is None else expand_home(value)

    @field_validator("kafka", mode="before")
    @classmethod
    def _normalize_kafka_properties(cls, value: Any) -> Any:
        """Flatten the tables that TOML creates for dotted keys like `security.protocol`, and expand `~`."""
        if not isinstance(value, Mapping):
            return value
        properties = dict(_flatten(value))
        return {
            name: str(expand_home(Path(text))) if isinstance(text, str) and _PATH_PROPERTIES.fullmatch(name) else text
            for name, text in properties.items()
        }


def _unset_other_log_location(locations_by_source: Iterable[set[str]]) -> dict[str, None]:
    """Return an override that clears whichever of `bootstrap_servers` and `log` was not chosen.

    The sources are keywords, variables and the file. The first to set either one chooses, and must not set both.
    """
    conflicts = (
        "both bootstrap_servers= and log= were passed: give one of them",
        "both EPOCHFENCE_BOOTSTRAP_SERVERS and EPOCHFENCE_LOG are set: run `unset EPOCHFENCE_LOG` to use Kafka, or "
        "`unset EPOCHFENCE_BOOTSTRAP_SERVERS` to use the file",
        f"{_get_settings_path()} sets both `bootstrap_servers` (Kafka) and `log` (a file): give one of them",
    )
    for names, conflict in zip(locations_by_source, conflicts, strict=True):
        if len(names) > 1:
            raise UsageError(conflict)
        if names:
            return dict.fromkeys(set(_LOG_LOCATION_SETTINGS) - names)
    return {}


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, Mapping) and value:
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _read_settings_file() -> dict[str, Any]:
    """Parse the settings file. It may be missing, unless `EPOCHFENCE_CONFIG` names it."""
    path = _get_settings_path()
    if not os.environ.get(CONFIG_VARIABLE) and not os.path.lexists(path):
        return {}
    advice = f"--config or {CONFIG_VARIABLE} must name a settings file, such as ./{SETTINGS_FILE}"
    text = read_file(path, advice if os.environ.get(CONFIG_VARIABLE) else "")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise UsageError(f"cannot read {path}: it is nested too deep") from None
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"cannot read {path}: {explain_toml_error(str(error), text)}") from None


def _get_settings_path() -> Path:
    return expand_home(Path(os.environ.get(CONFIG_VARIABLE) or SETTINGS_FILE))


def _find_env_variable(setting: str) -> str | None:
    return next((name for name in os.environ if name.lower() == f"{_ENV_PREFIX}{setting}".lower()), None)


def load_settings(**options: Any) -> Settings:
    """Load the settings. Options that are None are ignored.

    Raises UsageError for an invalid setting, without quoting its value, which may be secret. Unknown `EPOCHFENCE_*`
    variables and times that look like seconds only cause a warning.

    Example:

        from epochfence.settings import load_settings

        settings = load_settings(topic_prefix="bookings.")  # the others come from variables and epochfence.toml
        assert settings.topic_prefix == "bookings."
    """
    for name in os.environ:
        if name.upper().startswith(_ENV_PREFIX):
            _warn_if_unknown_variable(name)
    overrides = {name: value for name, value in options.items() if value is not None}
    try:
        settings = Settings(**overrides)
    except ValidationError as error:
        details = sorted(error.errors(), key=lambda detail: detail["type"] != "extra_forbidden")  # unknown names first
        if any(detail["loc"] == ("server",) for detail in details):  # an MCP config: give the advice once
            details = [detail for detail in details if detail["loc"] != ("tools",)]
        raise SettingsError([_explain_error(detail, overrides) for detail in details]) from None
    except ValueError:  # EPOCHFENCE_KAFKA is not valid JSON
        example = '{"security.protocol": "SSL"}'
        variable = _find_env_variable("kafka")
        raise UsageError(
            f"{variable} cannot be read: it must be a JSON object, such as {example}. "
            "Brokers go in EPOCHFENCE_BOOTSTRAP_SERVERS"
        ) from None
    for name in _LONG_DURATIONS:
        if name in settings.model_fields_set:
            _warn_if_wrong_unit(name, getattr(settings, name), _format_source(name, overrides))
    for name, problem in _find_suspect_values(settings):
        _warn_once(f"{_format_source(name, overrides)} {problem}")
    if "security.protocol" not in settings.kafka and settings.token_provider is None:  # a provider implies SASL_SSL
        families = {name.partition(".")[0] for name in settings.kafka}
        if families & {"sasl", "ssl"}:
            _warn_of_missing_protocol(has_sasl="sasl" in families)
    return settings


def _find_suspect_values(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield (setting, problem) for each valid value that is unlikely to do what was meant."""
    if (size := settings.max_body_bytes) < 1_000:
        yield "max_body_bytes", f"is in bytes, so bodies over {size} bytes are rejected. For {size} kB, write {size}000"
    if re.match(r"\$|\w{2,}:/", str(settings.store_directory)):
        yield "store_directory", "is used as a literal path: write a local directory, without a variable or URL scheme"
    for name, value in settings.kafka.items():
        if re.fullmatch(r"\$\{.+\}|\$[A-Z]+_[A-Z_]+", str(value)):
            yield "kafka", f'has an unexpanded variable in {name}: set EPOCHFENCE_KAFKA to {{"{name}": "VALUE"}}'


@cache
def _warn_once(warning: str) -> None:
    log.warning(warning)


@cache  # logged once for each process
def _warn_of_missing_protocol(*, has_sasl: bool) -> None:
    fix = "SASL_SSL (or SASL_PLAINTEXT without TLS)" if has_sasl else "SSL"
    log.warning(
        f"{'sasl' if has_sasl else 'ssl'}.* under [kafka] is ignored, so clients connect without a login or TLS: "
        f"set security.protocol to {fix}"
    )


@cache
def _warn_if_wrong_unit(name: str, value_ms: int, source: str) -> None:
    if warning := suspect_round_seconds(name, value_ms):
        log.warning(warning, source=source)


@cache  # logged once for each process
def _warn_if_unknown_variable(variable: str) -> None:
    name = variable[len(_ENV_PREFIX) :]
    if name.lower() not in Settings.model_fields and not _NON_SETTING_VARIABLES.fullmatch(name.upper()):
        log.warning(f"{variable} is ignored: {_format_unknown_setting(name.lower(), 'variable')}")


def _explain_error(detail: ErrorDetails, overrides: dict[str, Any]) -> tuple[str, str, str]:
    """Return a problem for `SettingsError`."""
    name = str(detail["loc"][0])
    source = _format_source(name, overrides)
    syntax: _Syntax = "keyword" if name in overrides else "variable" if source in os.environ else "file"
    if syntax == "file" and isinstance(detail["input"], dict) and (advice := _explain_table(name, detail["input"])):
        return name, f"table [{name}] in {_get_settings_path()}", advice
    if detail["type"] == "extra_forbidden":
        if syntax == "keyword":
            return name, "keyword", _format_unknown_setting(name, "keyword")
        return name, f"key in {_get_settings_path()}", _format_unknown_setting(name, "file")
    advice = _FORMAT_ADVICE.get(name) or detail["msg"].replace("Input should", "must").partition(", unable to")[0]
    if name == "log" and "://" in str(detail["input"]):
        advice = f"the log is a local file or Kafka, and cannot be a URL or a database server; {advice}"
    elif name.endswith("_ms"):
        advice += " (in milliseconds)"
        if name == "retention_ms" and detail["input"] in (-1, "-1"):  # Kafka's value for "forever"
            advice += ". A file log has no limit if you remove the setting. On Kafka, write a long time"
    elif name.endswith("_bytes"):
        advice += " (in bytes)"
    elif detail["type"].startswith("bool"):
        advice = "write true or false"
    return name, source, f"{advice}{explain_unexpanded(name, detail['input'])}. {_format_example(name, syntax)}"


def _explain_table(table: str, entries: dict[str, Any]) -> str | None:
    """Say what to write instead of each key of a table, such as `watchdog_grace_ms` for `[watchdog] grace_ms`."""
    if _get_known_advice(table) or find_similar_name(table, ["kafka"]):
        return None
    fixes = []
    for key in entries:
        full_name = f"{table}_{key}"
        exact = [name for name in (full_name, key) if name in Settings.model_fields]
        guesses = [name for name in map(_guess_setting, (full_name, table, key)) if name in Settings.model_fields]
        if exact:
            fixes.append(_format_example(exact[0], "file"))
        elif advice := _get_known_advice(full_name) or _get_known_advice(key):
            fixes.append(f"For `{key}`, {advice}")
        elif guesses:
            fixes.append(f"For `{key}`, did you mean `{guesses[0]}`? {_format_example(guesses[0], 'file')}")
    return ". ".join(["settings go at the top of the file, outside any table", *fixes]) if fixes else None


def _format_example(setting: str, syntax: _Syntax) -> str:
    value = _EXAMPLES.get(setting) or json.dumps(Settings.model_fields[setting].default)
    if syntax == "file":
        return f"Example: {setting} = {value}"
    parsed = tomllib.loads(f"value = {value}")["value"]
    return f"Example: {parsed!r}" if syntax == "keyword" else f"Example: {json.dumps(parsed)}"


def _format_source(setting: str, overrides: dict[str, Any]) -> str:
    """Name a setting as the user wrote it: a keyword, a variable, or a key in a file."""
    if setting in overrides:
        return f"keyword {setting}"
    variable = _find_env_variable(setting)
    return variable if variable is not None and os.environ[variable] else f"{setting} in {_get_settings_path()}"


def describe_origin(setting: str) -> str:
    """Say where a setting that was not passed as an option came from."""
    path, source = _get_settings_path(), _format_source(setting, {})
    is_in_file = setting in _read_settings_file()
    if source in os.environ:
        return f"from {source}" + (f", which overrides {path}: unset it to use the file" if is_in_file else "")
    if is_in_file:
        return f"from {source}"
    return "the default" if path.exists() else f"the default; the working directory has no {path}"


def _format_unknown_setting(name: str, syntax: _Syntax) -> str:
    problem = f"there is no setting `{name}`"
    if advice := _get_known_advice(name):
        return f"{problem}; {advice}"
    setting = _guess_setting(name)
    if not setting:
        return f"{problem}; remove it, or use one of {', '.join(Settings.model_fields)} (for Kafka client properties)"
    variable = _ENV_PREFIX + setting.upper()
    if setting in _VARIABLE_ONLY:
        return f"{problem}; did you mean the environment variable {variable}?"
    suggestion = variable if syntax == "variable" else f"`{setting}`"
    return f"{problem}; did you mean {suggestion}? {_format_example(setting, syntax)}"


def _get_known_advice(name: str) -> str | None:
    for pattern, advice in _UNKNOWN_SETTING_ADVICE.items():
        if re.fullmatch(pattern, name.replace(".", "_")):
            return advice.format(option=name.replace("_", "-"))
    return None


def _guess_setting(name: str) -> str:
    """Return the setting or variable that was probably meant, or ""."""
    name = name.lower().removeprefix(_ENV_PREFIX.lower())
    for pattern, setting in _SETTING_BY_SYNONYM.items():
        if re.fullmatch(pattern, name):
            return setting
    return find_similar_name(name, [*Settings.model_fields, *_VARIABLE_ONLY])
