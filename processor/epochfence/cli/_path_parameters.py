"""Refuses a URL in any parameter that names a file or directory, before the subcommand starts.

Such a parameter is declared as a `Path`, or has the metavar FILE or DIR. Its metavar also says whether it takes URLs:
LOCATION leaves them to the subcommand, and URL allows the address of a server.
"""

import inspect
from collections.abc import Mapping
from pathlib import Path
from typing import Any, get_args

from epochfence.errors import UsageError
from epochfence.text.local_paths import explain_url, is_url


def refuse_urls(command: Any, typed_values: Mapping[str, Any]) -> None:
    """Raise UsageError. `typed_values` are the parser's strings, which unlike a Path still have their leading `./`."""
    declared = inspect.signature(command.callback).parameters
    for parameter in command.params:
        metavar = parameter.metavar or parameter.name.upper()
        takes_path = metavar.startswith(("FILE", "DIR")) or _mentions_path(declared[parameter.name].annotation)
        if not takes_path or metavar == "LOCATION":
            continue
        typed = typed_values.get(parameter.name)
        for value in typed if isinstance(typed, list | tuple) else [typed]:
            if not isinstance(value, str) or not is_url(value):
                continue
            if "URL" not in metavar:
                name = parameter.opts[0] if parameter.param_type_name == "option" else metavar
                raise UsageError(f"{name} {explain_url(value)}")
            if not value.startswith(("http://", "https://")):
                raise UsageError("name a config by its local path, or a server by its http:// or https:// URL")


def _mentions_path(annotation: object) -> bool:
    return annotation is Path or any(map(_mentions_path, get_args(annotation)))
