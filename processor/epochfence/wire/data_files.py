"""The data files of the program: the Avro schemas, and the descriptions of the topics.

In a wheel they are in epochfence/schemas and epochfence/topics. In a checkout, and in an editable
install, they are at the top of the repository, for all languages. The working directory is never used.
"""

from functools import cache
from pathlib import Path

_SCHEMA_SUFFIX = ".avsc"
_EARLIER = "earlier"
_EARLIER_FOLDER = "compat/schemas"
"""Outside of schemas/, because a code generator takes every file below that folder."""
_TOPIC_SUFFIX = ".yaml"


@cache
def schema_text(name: str) -> str:
    """The JSON text of a schema, by the name of its file without the ending: `tool_call`.

    Raises KeyError with the existing names if there is none with this name.
    """
    if name not in schema_names() and name not in earlier_schema_names():
        raise KeyError(f"no schema {name!r}; there are {', '.join(schema_names())}")
    folder = "schemas" if name in schema_names() else _EARLIER_FOLDER
    return _folder(folder).joinpath(name.removeprefix(f"{_EARLIER}/") + _SCHEMA_SUFFIX).read_text("utf-8")


def preload_schemas() -> None:
    """Read all schemas, so that the first event of each kind needs no file."""
    for name in (*schema_names(), *earlier_schema_names()):
        schema_text(name)


@cache
def schema_names() -> tuple[str, ...]:
    """The names of all schemas for `schema_text`, sorted."""
    return _names("schemas", _SCHEMA_SUFFIX)


@cache
def earlier_schema_names() -> tuple[str, ...]:
    """Released forms of schemas that differ from today's, oldest first.

    `schema_text` takes these names too: `earlier/1/tool_call`.
    """
    folders = sorted(_folder(_EARLIER_FOLDER).iterdir(), key=lambda folder: int(folder.name))
    return tuple(
        f"{_EARLIER}/{folder.name}/{name}"
        for folder in folders
        for name in _names(f"{_EARLIER_FOLDER}/{folder.name}", _SCHEMA_SUFFIX)
    )


def schema_in(version: int, name: str) -> str:
    """The name of a schema's form in a version of the formats, counted from 1."""
    earlier = (form for form in earlier_schema_names() if form.endswith(f"/{name}"))
    return next((form for form in earlier if int(form.split("/")[1]) >= version), name)


def topic_texts() -> dict[str, str]:
    """The YAML text of each topic's description, by the name of its file without the ending, sorted."""
    folder = _folder("topics")
    return {name: folder.joinpath(name + _TOPIC_SUFFIX).read_text("utf-8") for name in _names("topics", _TOPIC_SUFFIX)}


def outcomes_topic_text() -> str:
    """The YAML text of the topic `outcomes`, which only `epochfence publish` needs."""
    return _folder("topics/optional").joinpath("outcomes" + _TOPIC_SUFFIX).read_text("utf-8")


def outcome_schema_text() -> str:
    """The JSON text of the schema of its records."""
    return _folder("schemas/published").joinpath("outcome" + _SCHEMA_SUFFIX).read_text("utf-8")


def published_decisions_topic_text() -> str:
    """The YAML text of the topic of `epochfence publish --decisions`."""
    return _folder("topics/optional").joinpath("published-decisions" + _TOPIC_SUFFIX).read_text("utf-8")


def published_decision_schema_text() -> str:
    """The JSON text of the schema of its records."""
    return _folder("schemas/published").joinpath("decision" + _SCHEMA_SUFFIX).read_text("utf-8")


def _names(folder: str, suffix: str) -> tuple[str, ...]:
    entries = (entry.name for entry in _folder(folder).iterdir())
    return tuple(sorted(name.removesuffix(suffix) for name in entries if name.endswith(suffix)))


def _folder(name: str) -> Path:
    packaged = Path(__file__).resolve().parents[1] / name  # importlib.resources would take a tenth of the import
    if packaged.is_dir():
        return packaged
    checkout = Path(__file__).resolve().parents[3]
    # This folder shows that it is the repository, and not another folder above an installed package.
    if (checkout / "processor" / "epochfence").is_dir() and (checkout / name).is_dir():
        return checkout / name
    raise FileNotFoundError(f"epochfence was installed without its {name}/: install it again from a wheel")
