"""The limits of rules and options, each at its last value and at the first one beyond it."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from epochfence.calls import Tool
from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.lease import lease_duration_ms
from epochfence.calls.attempts.lookup import compute_backoff_ms
from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.rules import RecoveryAction, RecoveryInputs, RecoveryOptions
from epochfence.calls.labels import validate_labels
from epochfence.calls.ledgers import UndoLeaseEntry
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts
from epochfence.calls.rollback.ranges import find_original_request
from epochfence.calls.undoing import rules as undo_rules
from epochfence.calls.undoing.rules import LeaseState, UndoStage
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.errors import UsageError
from epochfence.protocol.events import MAX_LABEL_BYTES, MAX_LABEL_NAME_BYTES
from tests.support.logs.scripted_calls import (
    scenario,
)

HOUR_MS = 3_600_000
MONTH_MS = 30 * 24 * HOUR_MS
PLAIN = RecoveryOptions(is_idempotent=False, has_lookup=False, has_undo=True, settle_ms=5_000)
IDEMPOTENT = PLAIN._replace(is_idempotent=True)
LOOKUP = PLAIN._replace(has_lookup=True)


@pytest.mark.parametrize(
    ("options", "tries", "facts", "limit_ms", "actions"),
    [
        (PLAIN, Attempts(lease_until_ms=100), {}, 2_100, "WAIT UNDO"),
        (PLAIN, Attempts(lease_until_ms=100), {"has_started": False}, 2_100, "WAIT CLOSE_NO_EFFECT"),
        (IDEMPOTENT, Attempts(lease_until_ms=100), {}, 5_100, "WAIT UNDO"),
        (
            IDEMPOTENT,
            Attempts(lease_until_ms=100),
            {"caller_can_retry": True, "has_attempted": True},
            2_100,
            "WAIT RETRY_IDEMPOTENT",
        ),
        (IDEMPOTENT, Attempts(), {"caller_can_retry": True, "opened_ms": 7}, 23 * HOUR_MS + 7, "RETRY_IDEMPOTENT UNDO"),
        (
            IDEMPOTENT,
            Attempts(retry_after_ms=100),
            {"caller_can_retry": True, "backoff_until_ms": 50},
            100,
            "WAIT RETRY_IDEMPOTENT",
        ),
        (
            IDEMPOTENT,
            Attempts(retry_after_ms=50),
            {"caller_can_retry": True, "backoff_until_ms": 100},
            100,
            "WAIT RETRY_IDEMPOTENT",
        ),
        (LOOKUP, Attempts(retry_after_ms=100), {"caller_can_retry": True}, 100, "WAIT RETRY_AFTER_NO_EFFECT"),
        (LOOKUP, Attempts(lands_until_ms=100), {"next_lookup_ms": 200, "last_lookup_ms": 99}, 100, "WAIT LOOKUP"),
        (LOOKUP, Attempts(lands_until_ms=100), {"next_lookup_ms": 200, "last_lookup_ms": 100}, 200, "WAIT LOOKUP"),
    ],
)
def test_the_step_for_a_doubt_changes_at_its_limit(options, tries, facts, limit_ms, actions):
    steps = [rules.next_step(options, RecoveryInputs(tries, now_ms, **facts)) for now_ms in (limit_ms - 1, limit_ms)]
    assert [step.action for step in steps] == [RecoveryAction[name] for name in actions.split()]
    assert steps[0].until_ms == (limit_ms if steps[0].action is RecoveryAction.WAIT else None)


def test_an_empty_lookup_counts_only_from_the_last_moment_at_which_a_request_can_land():
    doubts = [RecoveryInputs(Attempts(lands_until_ms=100), 200, last_empty_lookup_ms=at_ms) for at_ms in (99, 100)]
    assert [rules.next_step(LOOKUP, doubt).action for doubt in doubts] == [
        RecoveryAction.LOOKUP,
        RecoveryAction.CLOSE_NO_EFFECT,
    ]


def test_a_takeover_needs_an_open_call_that_is_younger_than_23_hours():
    tries = Attempts(lease_until_ms=7)
    assert [attempt_state.takeover_allowed_at_ms(tries, age_ms=23 * HOUR_MS + more) for more in (-1, 0)] == [7, None]
    assert attempt_state.takeover_allowed_at_ms(replace(tries, outcome=AttemptOutcome.UNKNOWN), age_ms=0) is None


def test_an_older_attempt_shortens_no_time_and_ends_nothing():
    tries = Attempts(2, lease_until_ms=100, lands_until_ms=100, retry_after_ms=100)
    assert (
        attempt_state.renew_lease(tries, 99)
        == attempt_state.extend_effect_deadline(tries, 99)
        == attempt_state.end_attempt(tries, 1, 99, 99)
        == tries
    )
    assert attempt_state.mark_no_effect(tries, 1) == attempt_state.mark_given_up(tries, 1) == tries
    assert attempt_state.start_attempt(tries, 200, settle_ms=5) == Attempts(3, 200, 105)


@pytest.mark.parametrize("ending", AttemptOutcome)
def test_no_attempt_changes_an_ended_call(ending):
    tries = Attempts(outcome=ending)
    assert attempt_state.start_attempt(tries, 1, 1) == attempt_state.renew_lease(tries, 1) == tries
    assert attempt_state.extend_effect_deadline(tries, 1) == attempt_state.end_attempt(tries, 1, 1) == tries


def test_leases_and_pauses_have_bounds():
    assert [lease_duration_ms(ms, uses_forward_recovery=True) for ms in (1_999, 2_001)] == [2_000, 2_001]
    assert [lease_duration_ms(ms, uses_forward_recovery=False) for ms in (396, 404, 15_996, 16_004)] == [
        100,
        101,
        3_999,
        4_000,
    ]
    tools = [Tool("book", None, ms - 500, 500) for ms in (990, 1_010, 49_990, 50_010)]
    assert [compute_backoff_ms(tool, 99) for tool in tools] == [100, 101, 4_999, 5_000]
    assert [rules.reserved_until_ms(options, 7) for options in (IDEMPOTENT, PLAIN, LOOKUP)] == [2_007, 0, 0]


@pytest.mark.parametrize(("key", "stage"), [("first", UndoStage.FINAL), ("of a late answer", UndoStage.IMMEDIATE)])
def test_the_lease_of_an_undo_ends_at_its_time_and_passes_its_doubt_on(key, stage):
    newest = UndoLeaseEntry("first", UndoStage.IMMEDIATE, doubt_until_ms=7, lease_until_ms=100)
    states = [undo_rules.evaluate_lease(newest, key, stage, now_ms) for now_ms in (99, 100)]
    assert [(state, entry.doubt_until_ms) for state, entry in states] == [(LeaseState.TAKEN, 7), (LeaseState.FREE, 7)]


def test_the_report_of_a_failed_undo_is_awaited_for_ten_seconds():
    failed = UndoLeaseEntry(failed_attempt_seq=5, failed_at_ms=100)
    assert undo_rules.is_failure_report_pending(failed, 5, 10_099)
    assert not undo_rules.is_failure_report_pending(failed, 5, 10_100)
    assert not undo_rules.is_failure_report_pending(failed, 6, 100)


@pytest.mark.parametrize(
    ("is_escalated", "timeout_ms", "failing_ms", "delay_ms"),
    [
        (True, 1, HOUR_MS, 300_000),
        (False, 299_999, HOUR_MS, 299_999),
        (False, 300_001, HOUR_MS, 300_000),
        (True, 1, 1_000, 1_500),
        (True, 1, -100, 500),
    ],
)
def test_the_backoff_of_an_undo_is_capped(is_escalated, timeout_ms, failing_ms, delay_ms):
    call = SimpleNamespace(
        undo_failures=50, is_escalated=is_escalated, first_failed_at_ms=200, last_failed_at_ms=200 + failing_ms
    )
    assert undo_rules.retry_delay_ms(call, timeout_ms) == delay_ms


@pytest.mark.parametrize(
    ("second_ms", "opened_ms", "is_reused"), [(100, None, False), (101, None, True), (50, 50, False), (51, 51, True)]
)
def test_an_id_counts_as_reused_only_if_its_call_could_be_forgotten(second_ms, opened_ms, is_reused):
    requests = [LedgerRecord(1, 0, None), LedgerRecord(2, second_ms, None)]
    assert find_original_request(requests, opened_ms, retention_ms=100) == (requests[is_reused], is_reused)


@pytest.mark.parametrize(
    ("option", "allowed", "refused"),
    [
        ("name", "a", ""),
        ("timeout_ms", 1, 0),
        ("timeout_ms", MONTH_MS, MONTH_MS + 1),
        ("max_timeout_ms", 30_000, 29_999),
        ("settle_ms", 0, -1),
        ("settle_ms", MONTH_MS, MONTH_MS + 1),
    ],
)
def test_the_range_of_an_option(option, allowed, refused):
    tool = Tool("book", None, in_doubt="finish")
    assert replace(tool, **{option: allowed}).timeout_in_log_ms <= MONTH_MS
    with pytest.raises(UsageError):
        replace(tool, **{option: refused})


def test_the_watchdog_allows_for_a_long_settle_and_for_the_last_attempt():
    tools = [Tool("book", None, 1_000, 20_000, linger_ms=linger_ms) for linger_ms in (5_000, 5_001)]
    assert [tool.timeout_in_log_ms for tool in tools] == [1_000, 26_001]
    assert Tool("book", None, 1_000, 10, 5_000, in_doubt="finish").timeout_in_log_ms == 6_010


@pytest.mark.parametrize(
    ("allowed", "refused"),
    [
        ({"n" * MAX_LABEL_NAME_BYTES: ""}, {"é".ljust(MAX_LABEL_NAME_BYTES, "n"): ""}),
        ({"n": "v" * MAX_LABEL_BYTES}, {"n": "é".ljust(MAX_LABEL_BYTES, "v")}),
        ({}, {CONVERSATION_LABEL: ""}),
    ],
)
def test_the_limits_of_a_label(allowed, refused):
    validate_labels(allowed, "book")
    with pytest.raises(UsageError):
        validate_labels(refused, "book")


@pytest.mark.parametrize(("in_doubt", "names"), [("undo", "12345678"), ("finish", "1234567")])
@scenario
async def test_the_number_of_labels(fleet, in_doubt, names):
    replica = await fleet.replica(in_doubt=in_doubt)
    await replica.book("a", labels=dict.fromkeys(names, "v"))
    with pytest.raises(UsageError, match="labels"):
        await replica.book("b", labels=dict.fromkeys(names + "9", "v"))
    assert fleet.seats == ["a"]
