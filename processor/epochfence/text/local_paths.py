"""Refuse a URL where a local file or directory belongs.

To the operating system, `s3://bucket/calls` is a relative path that starts with the directory `s3:`. Files written
there would vanish with the working directory, so a path whose first name ends in a colon is refused. A directory that
really has such a name is reached as `./s3:/bucket/calls`.
"""

import os
import re
from pathlib import Path

from epochfence.errors import UsageError

_URL_START = re.compile(r"[^/]{2,}:(?=/)|(s3a?|gc?s|az|abfss?):[^/]+")
"""One slash suffices, because pathlib folds `//`. A single letter before the colon is a Windows drive.

The names of object stores count without a slash too, which is how rclone writes them.
"""


def is_url(path: str | os.PathLike[str]) -> bool:
    start = _URL_START.match(os.fspath(path))
    # pathlib also drops a leading `./`. For a Path, only an existing directory shows that it is meant.
    return start is not None and (isinstance(path, str) or not os.path.lexists(start[0]))


def explain_url(url: str | os.PathLike[str]) -> str:
    """Return the rest of a sentence that starts with the name of an option. It omits the URL, which may be secret."""
    problem = "takes a local path, not a URL: use a path on a local disk or a mounted volume"
    directory = os.fspath(url).partition("/")[0]
    if not os.path.lexists(directory):
        return problem
    return (
        f"{problem}. Do not delete the local directory {Path(directory).absolute()}. Earlier releases wrote there "
        "instead of to the URL, so it may hold the only copy. Move its contents to a lasting disk and use their new "
        "path, or put ./ before the URL to use them where they are"
    )


def to_local_path(name: str, path: str | os.PathLike[str]) -> Path:
    """Raise UsageError for a URL. `name` is the option, argument or variable that holds it."""
    if is_url(path):
        raise UsageError(f"{name} {explain_url(path)}")
    return disambiguate(Path(path))


def disambiguate(path: Path) -> Path:
    """Return a local path in a form that no later check takes for a URL."""
    return path.absolute() if is_url(str(path)) else path


def read_path_variable(variable: str, default: str | Path) -> Path:
    """Return the path in an environment variable, or `default` if it is empty. Raise UsageError for a URL."""
    return to_local_path(variable, os.environ.get(variable) or default)
