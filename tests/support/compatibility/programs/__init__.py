"""The table's programs. Their flaws are deliberate. Importing a module registers its programs."""

from tests.support.compatibility.programs import (
    deferred_work,
    error_handlers,
    several_calls,
    single_tools,
    wrapped_errors,
)

__all__ = ["deferred_work", "error_handlers", "several_calls", "single_tools", "wrapped_errors"]
