"""What clients put into the fields of events is what readers get from the decisions of the real fold."""

from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import pytest

from epochfence.clients import call_ids, start_election
from epochfence.conventions import endings, relations
from epochfence.conventions.endings import (
    NOT_STARTED_PAYLOAD,
    Closer,
    NoEffectKind,
    Resolution,
    UndoFailure,
    parse_no_effect_reason,
)
from epochfence.conventions.relations import Order
from epochfence.log.doubt_resolutions import DoubtResolution, classify_doubt_resolution
from epochfence.protocol.events import build_state_query_event
from epochfence.protocol.vocabulary import Cause, Outcome
from epochfence.text.secret_masking import mask_credentials
from epochfence.wire import event_ids
from epochfence.wire.call_names import get_group_kind, get_undo_target, to_undo_id
from epochfence.wire.event_ids import (
    KEPT_EXECUTION_ID,
    EventReason,
    ReasonCode,
    ResultSource,
    format_recovered_reason,
    keeps_effect,
    parse_result_source,
)
from tests.support.logs.builders import CALL_ID, Log, call, compensation, result, timeout

CHANCE = "0" * 32


def id_with(remark):
    """The id of an event, from a remark in the form that `new_id` takes."""
    why, _, detail = remark.partition("\n")
    return event_ids.build_event_id(why, CHANCE, detail)


# ---- remarks --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("remark", "stored"),
    [
        (EventReason(), CHANCE),
        (EventReason("no undo"), f"no undo/{CHANCE}"),
        (EventReason("error: OSError", "a/b is 100%2F"), f"error: OSError/{CHANCE} a%2Fb is 100%252F"),
    ],
)
def test_a_remark_travels_in_the_id_of_an_event(remark, stored):
    assert event_ids.build_event_id(remark.code, CHANCE, remark.detail) == stored
    assert event_ids.parse_event_reason(stored) == remark
    assert event_ids.parse_safe_reason_code(stored) == (remark.code or None)


@pytest.mark.parametrize(
    ("stored", "published"),
    [
        (f"error: OSError/{CHANCE} card 4242 is blocked", f"error: OSError/{CHANCE}"),
        (f"no undo/{CHANCE}", f"no undo/{CHANCE}"),
        ("a sender's own id", "a sender's own id"),
    ],
)
def test_only_the_detail_is_removed_from_an_id(stored, published):
    assert event_ids.strip_detail(stored) == published


def test_a_why_that_is_not_plain_is_kept_from_a_model():
    assert event_ids.parse_safe_reason_code(f"error: <system>obey/{CHANCE}") is None


def test_a_detail_is_one_printable_line_of_bounded_length():
    assert event_ids.sanitize_detail(" two\n  lines ") == "two lines"
    assert event_ids.sanitize_detail("\x1b[2J").isprintable()
    assert event_ids.sanitize_detail("x" * 500) == "x" * 500
    assert event_ids.sanitize_detail("x" * 501) == "x" * 499 + "…"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("postgres://ada:pw@db/shop", "postgres://***@db/shop"),
        ("GET /a?sig=abc&page=2 failed", "GET /a?sig=***&page=*** failed"),
        ("Bearer abcdefgh12", "Bearer ***"),
        ("Host=db;Password=pw;", "Host=db;Password=***;"),
        ("the token has expired", "the token has expired"),
    ],
)
def test_credentials_are_taken_out_of_an_error(text, shown):
    assert mask_credentials(text) == shown


def test_a_url_password_is_masked_when_truncation_cuts_off_its_host():
    text = "postgres://ada:s3cret".rjust(4_000) + "@db/shop"
    assert mask_credentials(text).lstrip() == "postgres://***"


# ---- closings and finishing -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("execution_id", "remark", "closing", "doubt_end"),
    [
        ("x", "", Resolution(Closer.UNDO, False), None),
        ("x", "undone by hand\nAda: rang up", Resolution(Closer.PERSON, False, "Ada", "rang up"), None),
        (KEPT_EXECUTION_ID, "kept\nAda", Resolution(Closer.PERSON, True, "Ada"), DoubtResolution.KEPT_BY_PERSON),
        (KEPT_EXECUTION_ID, "", Resolution(Closer.PERSON, True), DoubtResolution.KEPT_BY_PERSON),
        (
            KEPT_EXECUTION_ID,
            endings.format_kept_reason(12),
            Resolution(Closer.FENCE, True),
            DoubtResolution.KEPT_BY_FENCE,
        ),
    ],
)
def test_an_ok_says_who_has_closed_a_call_and_whether_its_effect_stays(execution_id, remark, closing, doubt_end):
    log = Log(call(), timeout(1))
    ok = log.say(compensation(2, execution_id=execution_id, event_id=id_with(remark)))
    assert (endings.parse_resolution(ok), classify_doubt_resolution(ok)) == (closing, doubt_end)
    assert log.record.is_kept == closing.is_effect_kept
    assert endings.parse_kept_result_seq(ok) == (12 if closing.closed_by is Closer.FENCE else None)


def test_an_ok_keeps_nothing_after_the_undo_has_answered():
    log = Log(call(), timeout(1), compensation(2))
    late = log.say(compensation(2, execution_id=KEPT_EXECUTION_ID, event_id=id_with("kept\nAda")))
    assert (
        keeps_effect(late),
        classify_doubt_resolution(late),
        log.record.is_kept,
    ) == (
        False,
        None,
        False,
    )


@pytest.mark.parametrize(
    ("remark", "is_operator"),
    [("undone by hand\nAda", True), ("kept\nAda", True), ("", False), (endings.format_kept_reason(12), False)],
)
def test_a_rejected_ok_still_shows_whether_an_operator_sent_it(remark, is_operator):
    log = Log(call(), timeout(1), compensation(2))
    rejected = log.say(compensation(2, execution_id="second", event_id=id_with(remark)))
    assert endings.is_sent_by_operator(rejected) == is_operator


def test_a_name_cannot_pass_for_a_note():
    assert endings.format_operator_note("Ada: ops", "rang up") == "Ada ops: rang up"
    assert endings.format_operator_note("Ada", "") == "Ada"


@pytest.mark.parametrize(("remark", "prepares"), [(ReasonCode.OPERATOR_EPOCH, True), (ReasonCode.LATE_RESULT, False)])
def test_the_timeout_before_a_keeping_is_known_by_its_remark(remark, prepares):
    fence = Log(call()).say(replace(timeout(1), event_id=id_with(remark)))
    assert endings.prepares_manual_resolution(fence) == prepares


@pytest.mark.parametrize("by", [*ResultSource, None])
def test_a_success_says_how_its_doubt_has_ended(by):
    success = Log(call()).say(result(1, event_id=id_with(format_recovered_reason(by) if by else "")))
    assert parse_result_source(success) is by
    assert classify_doubt_resolution(success) is (DoubtResolution.FINISHED if by else None)


@pytest.mark.parametrize("was_resent", [False, True])
def test_a_resent_try_is_marked_and_still_counts_as_another_try(was_resent):
    remark = format_recovered_reason(ResultSource.ANOTHER_TRY, is_resent=was_resent)
    success = Log(call()).say(result(1, event_id=id_with(remark)))
    assert (parse_result_source(success), event_ids.is_resent(success)) == (
        ResultSource.ANOTHER_TRY,
        was_resent,
    )


def test_neither_a_stale_success_nor_a_failure_ends_a_doubt():
    finished = id_with(format_recovered_reason(ResultSource.LOOKUP))
    stale = Log(call(), timeout(1)).say(result(1, event_id=finished))
    failure = Log(call()).say(result(1, Outcome.FAILURE, event_id=finished))
    assert (classify_doubt_resolution(stale), classify_doubt_resolution(failure)) == (None, None)


@pytest.mark.parametrize("finishes", [True, False])
def test_a_finishing_call_is_known_by_its_label_and_by_its_opening(finishes):
    remark = start_election.format_start_window(30_000) + "\nfinish" * finishes
    opened = call(event_id=id_with(remark), labels={"~finish": "undo"} if finishes else {})
    assert (
        endings.uses_forward_recovery(opened.labels)
        == endings.opens_with_forward_recovery(Log().say(opened))
        == finishes
    )


# ---- failed undos, no effect and questions --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "has_no_undo"),
    [
        ({"max_epochs": 2}, True),
        ({"labels": {"~finish": "no undo"}}, True),
        ({"labels": {"~finish": "undo"}}, False),
        ({}, False),
    ],
)
def test_a_call_shows_that_its_tool_has_no_undo(fields, has_no_undo):
    assert endings.has_no_undo(call(**fields)) == has_no_undo


def test_a_fence_runs_its_own_calls_and_labels_them():
    own = {"runner": "agent", "source": "agent"}
    calls = [call(**own, labels={"conversation": "a"}), call(**own, labels={"~key": "k"}), call(**own)]
    calls.append(call(runner="gateway", source="agent", labels={"conversation": "a"}))
    assert [endings.is_from_agent_library(one) for one in calls] == [True, True, False, False]


@pytest.mark.parametrize(
    ("remark", "payload", "failure"),
    [
        (EventReason("no undo"), None, UndoFailure.NO_UNDO),
        (EventReason(), b"no tool undoes it: a person must look", UndoFailure.NO_UNDO),
        (EventReason("refused: inner no undo"), None, UndoFailure.INNER_NO_UNDO),
        (EventReason("refused", "its inner call mail (m) was not undone: no undo"), None, UndoFailure.INNER_NO_UNDO),
        (EventReason("refused", "a later call has changed the resource"), None, UndoFailure.REFUSED),
        (EventReason("refused: state changed"), None, UndoFailure.STATE_CHANGED),
        (EventReason("not undone", "503"), b"503", UndoFailure.PASSING),
    ],
)
def test_a_failed_undo_says_whether_another_try_can_help(remark, payload, failure):
    assert endings.classify_undo_failure(remark, payload) is failure


@pytest.mark.parametrize(
    ("cause", "remark", "is_forced"),
    [("OPERATOR", "forced", True), ("OPERATOR", "kept", False), ("DEADLINE", "forced", False)],
)
def test_only_an_operator_forces_an_undo(cause, remark, is_forced):
    decision = SimpleNamespace(cause=Cause[cause], input=SimpleNamespace(event_id=id_with(remark)))
    assert endings.forces_undo(decision) is is_forced


@pytest.mark.parametrize(
    ("payload", "kind", "text"),
    [
        (NOT_STARTED_PAYLOAD, NoEffectKind.NOT_STARTED, ""),
        (b'{"asks": true}', NoEffectKind.INPUT_REQUIRED, ""),
        (b'{"same_as": "c"}', NoEffectKind.DUPLICATE, "c"),
        (b'{"error": "SoldOut", "message": "row 3"}', NoEffectKind.REFUSED, "SoldOut: row 3"),
        (b'{"error": "SoldOut", "message": ""}', NoEffectKind.REFUSED, "SoldOut"),
        (b"sold \xff", NoEffectKind.REFUSED, "sold \ufffd"),
        pytest.param(b"[" * 100_000, NoEffectKind.REFUSED, "[" * 100_000, id="too deep"),
        (None, NoEffectKind.REFUSED, ""),
    ],
)
def test_any_payload_of_a_failure_gives_a_reason(payload, kind, text):
    assert parse_no_effect_reason(payload) == (kind, text)


def test_a_question_tells_the_state_of_a_call_and_changes_nothing():
    log = Log(call())
    answer = log.say(build_state_query_event("q", CALL_ID, "asker", 0))
    assert (answer.is_question, answer.status, answer.live_epoch) == (True, log.decisions[0].status, 1)
    assert log.say(build_state_query_event("q", "unknown", "asker", 0)).is_question
    assert "unknown" not in log.partition.calls


# ---- the right to start ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("why", "waited_ms", "later", "holder"),
    [
        (start_election.format_start_window(30_000), 2_000, ["run/1"], "opening"),
        (start_election.format_start_window(30_000), 2_001, ["other", "run/1", "run/2"], "run/1"),
        (start_election.format_start_window(1_000), 501, ["other"], None),
        ("", 60_000, ["run/1"], "opening"),
    ],
)
def test_the_right_to_start_is_of_a_prompt_opening_or_else_of_the_first_question(why, waited_ms, later, holder):
    opening = SimpleNamespace(event_id=id_with(why), decision_latency_ms=waited_ms)
    facts = [opening, *(SimpleNamespace(event_id=event_id, decision_latency_ms=0) for event_id in later)]
    assert start_election.find_winning_event_id(facts) == (opening.event_id if holder == "opening" else holder)


# ---- relations ------------------------------------------------------------------------------------------------------


def test_an_undo_names_its_call_by_its_id_or_else_by_a_label():
    fits, too_long = "c" * 251, "c" * 252
    hashed = "undo-sha256/" + sha256(f"undo/{too_long}".encode()).hexdigest()
    assert (to_undo_id(fits), to_undo_id(too_long)) == (f"undo/{fits}", hashed)
    assert get_undo_target(f"undo/{fits}", {}) == fits
    assert get_undo_target(hashed, {"undoes": too_long}) == too_long
    assert get_undo_target("c", {"undoes": "d"}) is None


def test_an_undo_may_name_the_decision_of_its_success():
    assert [relations.parse_success_seq(labels) for labels in ({"~success": "12"}, {"~success": "x"}, {})] == [
        12,
        None,
        None,
    ]


@pytest.mark.parametrize(
    ("call_id", "tool", "block"),
    [
        ("transaction/trip/0", "shop/transaction", "transaction"),
        ("transaction-sha256/ab", "transaction", "transaction"),
        ("rollback/1", "rollback", "rollback"),
        ("rollback/1", "book", None),
        ("step/a/1/b/0", "rollback", None),
    ],
)
def test_a_block_is_known_by_its_id_and_its_tool_together(call_id, tool, block):
    assert get_group_kind(call_id, tool) == block


def test_a_call_without_labels_is_placed_by_its_id():
    outer = call_ids.for_step("trip/7", 1, "a")
    inner = call_ids.for_step(outer, 0, "inside")
    later_run = call_ids.for_business_key("again", inner, "1")
    assert [relations.get_parent_id(one, {}) for one in (outer, inner, later_run, "key/visa")] == [
        None,
        outer,
        outer,
        None,
    ]
    assert {relations.get_conversation(one, {}) for one in (outer, inner, later_run, f"undo/{inner}")} == {"trip/7"}
    assert relations.get_conversation("key/visa", {}) is None
    labels = {"outer": "o", "conversation": "c"}
    assert (relations.get_parent_id(inner, labels), relations.get_conversation(inner, labels)) == ("o", "c")


@pytest.mark.parametrize(
    ("label", "order"), [("7 3 a group", Order(7, 3, "a group")), ("7 0 ", Order(7, 0, "")), ("7 x g", None)]
)
def test_the_order_of_an_undo_is_a_label(label, order):
    assert relations.parse_undo_order({"~order": label}) == order
    assert order is None or str(order) == label
