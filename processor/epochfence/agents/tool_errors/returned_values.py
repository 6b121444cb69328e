"""Keep the fields that Pydantic excludes out of the text of an error that a function has returned."""

from contextlib import suppress
from typing import Any

from epochfence.agents.values.exclusions import find_exclusions
from epochfence.agents.values.serialization import pack_value
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.tool_errors.returned_errors import ToolReportedError, build_reported_error


def hide_excluded_fields(error: Exception, annotation: Any = Any) -> None:
    if isinstance(error, ToolReportedError) and (exclusions := find_exclusions(error.result, annotation)):
        error.args = ()
        with suppress(NoBodyError):
            shown, _ = pack_value(error.result, exclusions=exclusions)
            error.args = build_reported_error(shown).args
