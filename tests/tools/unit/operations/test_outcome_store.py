"""The publisher's file and its records. No cluster."""

import io
import json
import sqlite3
from contextlib import closing
from dataclasses import replace

import fastavro
import pytest

from epochfence.errors import StoreError, UsageError
from epochfence.operations.publishing.choice import NoRecord
from epochfence.operations.publishing.records import OutcomeRecordEncoder
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import State, Story
from epochfence.wire.call_names import to_undo_id
from epochfence.wire.data_files import read_outcome_schema
from epochfence.wire.event_ids import KEPT_EXECUTION_ID
from tests.support.logs.builders import Log, call, compensation, result, timeout


def decided(*events):
    log = Log()
    return [(log.say(event, 1_000), event) for event in events]


def due(store):
    found = store.load_due(100)
    store.mark_published(found)
    return {call_id: story.state for call_id, story in found.items() if story is not NoRecord.NOT_ENDED}


def test_an_undo_that_is_read_before_its_call_counts_when_the_call_comes(tmp_path):
    undo = {"call_id": "undo/7"}
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        store.apply_decisions(decided(call(**undo), timeout(1, **undo), compensation(2, **undo)), {1: 3})
        assert due(store) == {}
        store.apply_decisions(decided(call(), result(1)), {0: 2})
        assert (due(store), due(store)) == ({"7": State.UNDONE}, {})


def test_a_call_stays_due_until_it_is_published_and_a_repeated_event_is_no_change(tmp_path):
    opened, committed, repeated = decided(call(), result(1), result(1))
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        store.apply_decisions([opened, committed], {0: 2})
    assert b"seat 12" not in (tmp_path / "state").read_bytes()
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        assert (store.load_positions(), due(store)) == ({0: 2}, {"7": State.DONE})
        store.apply_decisions([repeated], {0: 3})
        assert due(store) == {}
    with OutcomeStore(tmp_path / "state", "other topics", stores_results=False) as store:
        assert store.load_positions() == {}


def test_another_file_is_refused_and_stays_as_it_is(tmp_path):
    (tmp_path / "text").write_text("an order\n" * 100)
    with closing(sqlite3.connect(tmp_path / "orders")) as database:
        database.execute("CREATE TABLE stories (text)")
    for path in tmp_path.iterdir():
        before = path.read_bytes()
        with pytest.raises(UsageError, match="is not a state file of `epochfence publish`"):
            OutcomeStore(path, "topics", stores_results=False)
        assert path.read_bytes() == before


def test_a_record_fits_its_topic_whatever_the_sender_wrote():
    story = Story("7", tool="x" * 900_000, state=State.DONE, answer=bytes(200_000))
    record = json.loads(value := OutcomeRecordEncoder(1_000_000).encode(story))
    assert (len(value) < 10_000, record["answer"], record["answer_left_out"]) == (True, None, True)


@pytest.mark.parametrize(
    ("text", "stays_a_value"),
    [
        ('{"id":9223372036854775807,"seats":[1.5,null,true,"a"]}', True),
        ("[" * 50 + "]" * 50, True),
        ("[" * 51 + "]" * 51, False),
        ('{"a":' * 51 + "1" + "}" * 51, False),
        ('{"ids":[1,9223372036854775808]}', False),
        ("-" + "9" * 1_200, False),
        ('[{"' + "k" * 10_001 + '":1,"a":1}]', False),
        ('[{"' + "k" * 10_000 + '":1}]', True),
        ('{"a":' * 50 + "1" + "}" * 50, True),
    ],
    ids=["usual", "50 levels", "51 levels", "51 objects", "65 bits", "long number", "long name", "name", "50 objects"],
)
def test_an_answer_that_other_parsers_refuse_or_change_is_published_as_text(text, stays_a_value):
    record = json.loads(OutcomeRecordEncoder(1_000_000).encode(Story("7", state=State.DONE, answer=text.encode())))
    assert record["answer"] == (json.loads(text) if stays_a_value else text)


def test_the_file_of_release_0_3_0_goes_on_and_another_schema_only_writes_its_calls_again(tmp_path):
    path = tmp_path / "state"
    with OutcomeStore(path, "topics", stores_results=False, schema_id=1) as store:
        store.apply_decisions(decided(call(), result(1)), {0: 2})
        due(store)
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("UPDATE purpose SET text = ?", ("topics 1 False ['call_id', 'incarnation']",))
    for schema_id, again in ((1, {}), (2, {"7": State.DONE}), (2, {})):
        with OutcomeStore(path, "topics", stores_results=False, schema_id=schema_id) as store:
            assert (store.load_positions(), due(store)) == ({0: 2}, again)


def test_the_file_of_release_0_5_0_gains_its_table_and_goes_on(tmp_path):
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        store.apply_decisions(decided(call(), result(1)), {0: 2})
    with closing(sqlite3.connect(tmp_path / "state")) as database:
        database.execute("DROP TABLE earlier_stories")
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        assert (store.load_positions(), due(store)) == ({0: 2}, {"7": State.DONE})


def test_a_file_in_use_is_refused_also_between_transactions(tmp_path):
    for _ in ("a new file", "an existing file"):
        with OutcomeStore(tmp_path / "new/state", "topics", stores_results=False) as store:
            with pytest.raises(UsageError, match="another `epochfence publish` uses"):
                OutcomeStore(tmp_path / "new/state", "topics", stores_results=False)
            store.apply_decisions([], {0: 1})


def test_a_refused_database_is_not_left_locked(tmp_path):
    with closing(sqlite3.connect(tmp_path / "orders", timeout=0)) as database:
        database.execute("CREATE TABLE orders (text)")
        with pytest.raises(UsageError) as raised:  # its traceback keeps an unclosed file alive
            OutcomeStore(tmp_path / "orders", "topics", stores_results=False)
        database.execute("DROP TABLE orders")
    raised.match("--state")


def test_a_file_that_sqlite_cannot_open_or_read_is_explained(tmp_path):
    with pytest.raises(UsageError, match="cannot open"):
        OutcomeStore(tmp_path, "topics", stores_results=False)
    path = tmp_path / "state"
    with OutcomeStore(path, "topics", stores_results=False):
        pass
    path.write_bytes(path.read_bytes()[:5_000])
    with pytest.raises(StoreError, match="If it is damaged, delete it"):
        OutcomeStore(path, "topics", stores_results=False)


def test_a_file_with_an_unknown_purpose_forgets_everything(tmp_path):
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        store.apply_decisions(decided(call(), result(1)) + later(call()), {0: 3})
    with closing(sqlite3.connect(tmp_path / "state")) as database, database:
        database.execute("UPDATE purpose SET text = 'topics'")
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        assert (store.load_positions(), store.load_due(9)) == ({}, {})
        store.apply_decisions(decided(call(), result(1, Outcome.FAILURE)), {})
        assert due(store) == {"7": State.FAILED}


def later(*events, by=10):
    """The decisions of a call that uses an expired id again."""
    return [(replace(one, seq=one.seq + by, incarnation=by), event) for one, event in decided(*events)]


@pytest.mark.parametrize(
    ("endings", "shown"),
    [
        ("done doubt failed", 0),
        ("doubt done", 1),
        ("kept doubt", 0),
        ("doubt failed", 0),
        ("done done failed", 1),
        ("failed failed", 1),
        ("failed running", 0),
    ],
)
def test_a_reused_id_shows_an_effect_before_a_doubt_before_the_newest_call(tmp_path, endings, shown):
    events = {"done": [result(1)], "doubt": [timeout(1)], "failed": [result(1, Outcome.FAILURE)], "running": []}
    events["kept"] = [timeout(1), compensation(2, execution_id=KEPT_EXECUTION_ID)]
    calls = [later(call(), *events[ending], by=10 * number) for number, ending in enumerate(endings.split())]
    with OutcomeStore(tmp_path / "state", "topics", stores_results=True) as store:
        store.apply_decisions([one for decisions in calls for one in decisions], {})
        story = store.load_due(1)["7"]
    assert (story.incarnation, story.answer) == (10 * shown, b"seat 12 held" if "done" in endings else None)


@pytest.mark.parametrize("keeps_answers", [False, True])
def test_the_call_with_the_oldest_change_is_due_first(tmp_path, keeps_answers):
    other = {"call_id": "8", "incarnation": 2}
    events = call(), timeout(1), call(call_id="8"), result(1, **other), compensation(2), result(1, **other)
    with OutcomeStore(tmp_path / "state", "topics", stores_results=keeps_answers) as store:
        for one in decided(*events):
            store.apply_decisions([one], {})
        assert list(store.load_due(9)) == ["8", "7"]


def test_a_call_that_runs_or_is_unknown_is_not_due(tmp_path):
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        store.apply_decisions(decided(call(), result(1, call_id="unknown")), {0: 2})
        assert store.load_due(9) == {}
    assert b"unknown" not in (tmp_path / "state").read_bytes()


def test_an_error_in_a_batch_leaves_neither_calls_nor_positions(tmp_path):
    def failing():
        yield from decided(call(), result(1)) + later(call())
        raise KeyboardInterrupt

    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        with pytest.raises(KeyboardInterrupt):
            store.apply_decisions(failing(), {0: 3})
        assert (store.load_positions(), store.load_due(9)) == ({}, {})


def test_a_batch_that_is_rolled_back_does_not_change_a_known_call(tmp_path):
    opened, timed_out, undone = decided(call(), timeout(1), compensation(2))
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        store.apply_decisions([opened, timed_out], {0: 2})
        with pytest.raises(OverflowError):
            store.apply_decisions([undone], {0: 1 << 64})  # the position is written after the call
        assert (store.load_positions(), due(store)) == ({0: 2}, {"7": State.BEING_UNDONE})


def test_a_call_is_the_same_after_a_restart(tmp_path):
    events = call(labels={"order": "ü"}), timeout(1), result(1), compensation(2, Outcome.FAILED)
    with OutcomeStore(tmp_path / "state", "topics", stores_results=True) as store:
        store.apply_decisions(decided(*events), {0: 4})
        before = store.load_due(9)["7"]
    with OutcomeStore(tmp_path / "state", "topics", stores_results=True) as store:
        assert store.load_due(9) == {"7": replace(before, undo_failed_at_ms=None)}
    assert before.undo_failure is not None


@pytest.mark.parametrize("schema_id", [None, 1])
def test_a_record_has_the_fields_of_its_schema_as_the_audit_shows_them(schema_id):
    story = Story("7", 1, "a/b", State.KEPT, {"conversation": "c", "outer": "d"}, opened_at_ms=2, changed_at_ms=3)
    story = replace(story, answered_at_ms=4, undo_failures=5, resolved_by="e", tenant="f", is_finished=True)
    schema = json.loads(read_outcome_schema())
    value = OutcomeRecordEncoder(1_000_000, schema_id).encode(story)
    record = json.loads(value) if schema_id is None else fastavro.schemaless_reader(io.BytesIO(value[5:]), schema)
    shown = story.to_json() | {"answer": None, "answer_left_out": False}
    assert list(record.items()) == [(field["name"], shown[field["name"]]) for field in schema["fields"]]


@pytest.mark.parametrize("schema_id", [None, 0, 258])
@pytest.mark.parametrize("fits", [True, False])
def test_an_answer_is_left_out_if_the_record_is_one_byte_too_large(schema_id, fits):
    story = Story("7", state=State.DONE, answer='{"seat":"ü"}'.encode())
    size = len(OutcomeRecordEncoder(1_000_000, schema_id).encode(story))
    value = OutcomeRecordEncoder(size if fits else size - 1, schema_id).encode(story)
    if schema_id is None:
        record, answer = json.loads(value), {"seat": "ü"}
    else:
        assert value[:5] == schema_id.to_bytes(5, "big")
        record = fastavro.schemaless_reader(io.BytesIO(value[5:]), json.loads(read_outcome_schema()))
        answer = '{"seat":"ü"}'
    assert (record["answer"], record["answer_left_out"]) == (answer if fits else None, not fits)


@pytest.mark.parametrize("length", [4_000, 4_001])
def test_texts_but_not_answers_are_cut_at_4000_characters(length):
    story = Story("7", tool="x" * length, state=State.DONE, answer=b"x" * length)
    record = json.loads(OutcomeRecordEncoder(1_000_000).encode(story))
    assert (len(record["tool"]), len(record["answer"])) == (4_000, length)


@pytest.mark.parametrize(("has_labels", "expected"), [(True, ["7" * 254]), (False, [])])
def test_an_undo_with_a_hashed_id_names_its_call_only_in_its_labels(tmp_path, has_labels, expected):
    ((decision, event),) = decided(call(call_id=to_undo_id("7" * 254), labels={"undoes": "7" * 254}))
    with OutcomeStore(tmp_path / "state", "topics", stores_results=False) as store:
        store.apply_decisions([(decision, event if has_labels else None)], {})
        assert list(store.load_due(9)) == expected
