"""An error that an older release stored is restored although its class has since moved to another module."""

from importlib import import_module

import pytest

from epochfence.agents.tool_errors.restored_errors import deserialize_error


@pytest.mark.parametrize(
    ("name", "old_module", "new_module"),
    [
        ("OverloadedError", "calls.earlier_call_wait", "calls.admission"),
        ("InnerCallsStandError", "calls.inner_calls", "calls.nested_calls"),
        ("OtherTryInDoubtError", "calls.run_until_deadline", "calls.attempts.undo_policy"),
        ("OtherTryInDoubtError", "calls.single_attempt", "calls.attempts.undo_policy"),
        ("GapError", "engine.recovery_at_start", "engine.startup_recovery"),
        ("_KilledError", "log.file.starting", "log.file.processor_launcher"),
        ("NotTakenError", "operations.watch_webhooks", "clients.alert_receivers"),
        ("NotFoundError", "console.pages", "audit.console.pages"),
    ],
)
@pytest.mark.parametrize("no_effect", [Exception, lambda error: True], ids=["base class", "predicate"])
def test_an_error_stored_under_its_old_module_keeps_its_class(name, old_module, new_module, no_effect) -> None:
    cls = getattr(import_module(f"epochfence.{new_module}"), name)
    _namesake = type(name, (Exception,), {})  # rules out a match by name alone
    nested = {"class": name, "module": f"epochfence.{old_module}", "args": ["busy"]}
    stored = nested | {
        "error": "Exception" if no_effect is Exception else name,
        "objects": {"inner": {"error": nested}},
    }

    error = deserialize_error(stored, (no_effect,))

    assert (type(error), error.args) == (cls, ("busy",))
    assert type(error.inner) is cls
