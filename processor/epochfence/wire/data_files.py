"""Locate and read the bundled Avro schemas and YAML topic definitions.

They are inside the package in a wheel, and at the repository root in a checkout. A current schema is named by its file
stem (`tool_call`), and a legacy version as `earlier/<version>/<stem>`.
"""

from functools import cache
from pathlib import Path

_SCHEMA_SUFFIX = ".avsc"
_EARLIER = "earlier"
_EARLIER_FOLDER = "compat/schemas"
"""Kept outside schemas/, where code generators pick up every file."""
_TOPIC_SUFFIX = ".yaml"


@cache
def schema_text(name: str) -> str:
    """Return a current or legacy schema as JSON text. Raises KeyError for an unknown name."""
    if name not in schema_names() and name not in earlier_schema_names():
        raise KeyError(f"no schema {name!r}; there are {', '.join(schema_names())}")
    folder = "schemas" if name in schema_names() else _EARLIER_FOLDER
    return _folder(folder).joinpath(name.removeprefix(f"{_EARLIER}/") + _SCHEMA_SUFFIX).read_text("utf-8")


def preload_schemas() -> None:
    """Warm the cache so that later encoding and decoding do no file I/O."""
    for name in (*schema_names(), *earlier_schema_names()):
        schema_text(name)


@cache
def schema_names() -> tuple[str, ...]:
    """Return the sorted names of the current schemas."""
    return _names("schemas", _SCHEMA_SUFFIX)


@cache
def earlier_schema_names() -> tuple[str, ...]:
    """Return the names of released schema versions that have been superseded, oldest first."""
    folders = sorted(_folder(_EARLIER_FOLDER).iterdir(), key=lambda folder: int(folder.name))
    return tuple(
        f"{_EARLIER}/{folder.name}/{name}"
        for folder in folders
        for name in _names(f"{_EARLIER_FOLDER}/{folder.name}", _SCHEMA_SUFFIX)
    )


def schema_in(version: int, name: str) -> str:
    """Return the name of the schema as of format `version` (1-based), or `name` if it has not changed since."""
    earlier = (form for form in earlier_schema_names() if form.endswith(f"/{name}"))
    return next((form for form in earlier if int(form.split("/")[1]) >= version), name)


def topic_texts() -> dict[str, str]:
    """Return each topic's YAML by file stem, sorted."""
    folder = _folder("topics")
    return {name: folder.joinpath(name + _TOPIC_SUFFIX).read_text("utf-8") for name in _names("topics", _TOPIC_SUFFIX)}


def outcomes_topic_text() -> str:
    """Return the YAML for the output topic of `epochfence publish`."""
    return _folder("topics/optional").joinpath("outcomes" + _TOPIC_SUFFIX).read_text("utf-8")


def outcome_schema_text() -> str:
    return _folder("schemas/published").joinpath("outcome" + _SCHEMA_SUFFIX).read_text("utf-8")


def published_decisions_topic_text() -> str:
    """Return the YAML for the output topic of `epochfence publish --decisions`."""
    return _folder("topics/optional").joinpath("published-decisions" + _TOPIC_SUFFIX).read_text("utf-8")


def published_decision_schema_text() -> str:
    return _folder("schemas/published").joinpath("decision" + _SCHEMA_SUFFIX).read_text("utf-8")


def _names(folder: str, suffix: str) -> tuple[str, ...]:
    entries = (entry.name for entry in _folder(folder).iterdir())
    return tuple(sorted(name.removesuffix(suffix) for name in entries if name.endswith(suffix)))


def _folder(name: str) -> Path:
    # importlib.resources would add about 10% to the import time.
    packaged = Path(__file__).resolve().parents[1] / name
    if packaged.is_dir():
        return packaged
    checkout = Path(__file__).resolve().parents[3]
    # Make sure this is the repository, not an unrelated directory above an installed package.
    if (checkout / "processor" / "epochfence").is_dir() and (checkout / name).is_dir():
        return checkout / name
    raise FileNotFoundError(f"epochfence was installed without its {name}/: install it again from a wheel")
