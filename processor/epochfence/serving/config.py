"""Read the TOML file that names each tool's URLs. A mistake is reported with its line, and never with a value."""

import os
import re
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from string import Template
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, HttpUrl, TypeAdapter, ValidationError

from epochfence.errors import UsageError
from epochfence.protocol.events import MAX_TIMEOUT_MS
from epochfence.text.input import read_file
from epochfence.text.names import suggest_name
from epochfence.text.toml_text import explain_toml_error

_MAX_SECONDS = MAX_TIMEOUT_MS // 1000
_GATEWAY_STATUSES = {502, 504}
_OWN_HEADERS = re.compile(r"(?i)epochfence-.*|idempotency-key|content-length|transfer-encoding|traceparent")
_EXPECTED_BY_KEY = {
    "url": 'a URL, such as "http://127.0.0.1:3000/book"',
    "undo_url": "a URL, or false if nothing can undo the tool",
    "timeout_s": "a number of seconds, from 0.001 to 30 days",
    "settle_s": "a number of seconds, from 0 to 30 days",
    "no_effect": "a list of statuses from 300 to 599, such as [409]",
    "idempotent": "true or false",
    "headers": 'a table of texts, such as { Authorization = "Bearer ${SHOP_TOKEN}" }',
    "journal": "the path of a file, or a PostgreSQL URL",
    "runner": "the name to which calls are addressed",
    "tools": "a table for each tool, such as [tools.book]",
}


def _expand_variables(text: str) -> str:
    try:
        return Template(text).substitute(os.environ)
    except KeyError as error:
        raise ValueError(f"the environment variable {error.args[0]} is not set") from None
    except ValueError:
        raise ValueError("write ${NAME} for an environment variable, and $$ for a dollar sign") from None


def _check_url(url: str) -> str:
    try:
        parsed = TypeAdapter(HttpUrl).validate_python(url)
    except ValidationError:
        raise ValueError("it must be a URL that begins with http:// or https://") from None
    if parsed.username or parsed.password:
        raise ValueError("a user and a password are not sent from a URL. Put Authorization into `headers`")
    return url


def _check_headers(headers: dict[str, str]) -> dict[str, str]:
    for name, value in headers.items():
        if _OWN_HEADERS.fullmatch(name):
            raise ValueError(f"the server sets {name} itself")
        if not re.fullmatch(r"[\w!#$%&'*+.^`|~-]+", name, re.ASCII) or not re.fullmatch(r"[!-~]([ -~]*[!-~])?", value):
            raise ValueError(f"{name!r} needs a name and a value in printable ASCII, on one line")
    return headers


def _check_statuses(statuses: list[int]) -> list[int]:
    if not _GATEWAY_STATUSES.isdisjoint(statuses):
        raise ValueError("a proxy answers 502 or 504 although the tool may have run, so they prove nothing")
    return statuses


Text = Annotated[str, AfterValidator(_expand_variables), Field(min_length=1)]
Url = Annotated[Text, AfterValidator(_check_url)]


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, frozen=True)


class ToolConfig(_Table):
    url: Url
    undo_url: Url | Literal[False]
    timeout_s: float = Field(30, ge=0.001, le=_MAX_SECONDS)
    settle_s: float = Field(10, ge=0, le=_MAX_SECONDS)
    no_effect: Annotated[list[Annotated[int, Field(ge=300, le=599)]], AfterValidator(_check_statuses)] = []
    idempotent: bool = False
    headers: Annotated[dict[str, Text], AfterValidator(_check_headers)] = {}


class ServeConfig(_Table):
    tools: dict[str, ToolConfig] = Field(min_length=1)
    journal: Text | None = None
    runner: str = Field("gateway", min_length=1)


def read_config(path: Path) -> ServeConfig:
    """Raises UsageError."""
    text = read_file(path)
    try:
        return ServeConfig.model_validate(tomllib.loads(text))
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{path}: {explain_toml_error(str(error), text)}") from None
    except ValidationError as error:
        # A mistyped key is also a missing one, and the typo says more.
        detail = min(error.errors(), key=lambda detail: detail["type"] != "extra_forbidden")
        location = [str(step) for step in detail["loc"]][: 3 if detail["loc"][0] == "tools" else 1]
        line = _find_line(text, location[:-1] if detail["type"] == "missing" else location)
        raise UsageError(f"{path}, line {line}: {_describe(detail, location)}") from None


def _describe(detail: Mapping[str, Any], location: Sequence[str]) -> str:
    key = location[-1]
    if len(location) == 2:
        return f"{key!r} must be a table, as in [tools.book]"
    if detail["type"] == "extra_forbidden" and key in ServeConfig.model_fields:
        return f"`{key}` is for all tools, so move it above the first table"
    if detail["type"] == "extra_forbidden":
        known = (ToolConfig if len(location) == 3 else ServeConfig).model_fields
        return f"unknown key `{key}`. The keys here are {', '.join(known)}. {suggest_name(key, known)}".strip()
    if detail["type"] == "value_error":
        return f"`{key}`: {detail['ctx']['error']}"
    problem = "is missing. It must be" if detail["type"] == "missing" else "must be"
    return f"`{key}` {problem} {_EXPECTED_BY_KEY[key]}"


def _find_line(text: str, location: Sequence[str]) -> int:
    """Return the line at which a key is defined. tomllib keeps no positions, so parse ever longer beginnings."""
    lines = text.splitlines(keepends=True)
    first_line = 1
    for count in range(1, len(lines) + 1):
        with suppress(tomllib.TOMLDecodeError):  # it ends within a value of several lines
            if _has_key(tomllib.loads("".join(lines[:count])), location):
                break
            first_line = count + 1
    return first_line


def _has_key(table: Any, location: Sequence[str]) -> bool:
    return not location or (location[0] in table and _has_key(table[location[0]], location[1:]))
