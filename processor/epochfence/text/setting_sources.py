"""Find where a setting comes from: the settings file, an environment variable or a keyword."""

import os
import re
import tomllib
from pathlib import Path
from typing import Any

from epochfence.errors import UsageError
from epochfence.text.input import CONFIG_VARIABLE, expand_home, read_file
from epochfence.text.local_paths import to_local_path
from epochfence.text.toml_text import explain_toml_error

SETTINGS_FILE = Path("epochfence.toml")
ENV_PREFIX = "EPOCHFENCE_"
_PATTERN_BY_UNREAD_FILE = {
    ".env": r"(?m)^(export )?EPOCHFENCE_(LOG|BOOTSTRAP_SERVERS) *= *[^\s#]",
    "pyproject.toml": r"(?m)^\[tool\.epochfence]",
}


def read_settings_file() -> dict[str, Any]:
    """Parse the settings file. It may be missing, unless `EPOCHFENCE_CONFIG` names it."""
    path = get_settings_path()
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


def get_settings_path() -> Path:
    path = os.environ.get(CONFIG_VARIABLE) or SETTINGS_FILE
    return expand_home(to_local_path(f"--config or {CONFIG_VARIABLE}", path))


def find_env_variable(setting: str) -> str | None:
    return next((name for name in os.environ if name.lower() == f"{ENV_PREFIX}{setting}".lower()), None)


def format_source(setting: str, overrides: dict[str, Any]) -> str:
    """Name a setting as the user wrote it: a keyword, a variable, or a key in a file."""
    if setting in overrides:
        return f"keyword {setting}"
    variable = find_env_variable(setting)
    return variable if variable is not None and os.environ[variable] else f"{setting} in {get_settings_path()}"


def describe_origin(setting: str) -> str:
    """Say where a setting that was not passed as an option came from."""
    path = get_settings_path()
    source = format_source(setting, overrides={})
    is_in_file = setting in read_settings_file()
    if is_in_file and source in os.environ:
        return f"from {source}, which overrides {path}: unset it to use the file"
    if is_in_file or source in os.environ:
        return f"from {source}"
    return "the default" if path.exists() else f"the default; the working directory has no {path}"


def refuse_unread_settings() -> None:
    """Call this if no log is named. Its calls would go to a default log, which the other replicas do not share."""
    for name, pattern in _PATTERN_BY_UNREAD_FILE.items():
        is_readable = os.access(name, os.R_OK) and Path(name).is_file()  # a named pipe would block
        if is_readable and re.search(pattern, Path(name).read_text("utf-8", "replace")):
            raise UsageError(
                f"no log is named, because epochfence does not read its settings in {name}: export EPOCHFENCE_LOG or "
                f"EPOCHFENCE_BOOTSTRAP_SERVERS, or move the settings to {SETTINGS_FILE}"
            )
