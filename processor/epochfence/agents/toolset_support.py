"""Definitions that the Pydantic AI and Google ADK adapters use for the fenced tools of a toolset."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from epochfence.errors import UsageError
from epochfence.system.usage_hints import suggest_name

FENCED_NAME_KEY = "epochfence_tool"
"""The metadata key under which a tool in a Pydantic AI toolset carries its name in the log."""


@dataclass(frozen=True)
class AdkInterrupt:
    """Marks an ADK result that requests user input or reports the user's denial. The tool had no effect."""

    result: Any


def build_unknown_tool_error(name: str, available: Iterable[str]) -> UsageError:
    """Build the error for a name missing from a toolset. Ignoring a typo would leave the real tool unfenced."""
    return UsageError(f"fenced(name={name!r}) names no tool of its toolset. {suggest_name(name, available)}")
