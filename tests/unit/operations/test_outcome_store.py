"""The publisher's file and its records. No cluster."""

import json
import sqlite3
from contextlib import closing

import pytest

from epochfence.errors import UsageError
from epochfence.operations.publishing.records import OutcomeRecords
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.stories import State, Story
from tests.support.logs.builders import Log, call, compensation, result, timeout


def decided(*events):
    log = Log()
    return [(log.say(event, 1_000), event) for event in events]


def due(store):
    found = store.due(100)
    store.published(found)
    return {call_id: story.state for call_id, story in found.items() if story is not None}


def test_an_undo_that_is_read_before_its_call_counts_when_the_call_comes(tmp_path):
    undo = {"call_id": "undo/7"}
    with OutcomeStore(tmp_path / "state", "topics", keeps_answers=False) as store:
        store.take(decided(call(**undo), timeout(1, **undo), compensation(2, **undo)), {1: 3})
        assert due(store) == {}
        store.take(decided(call(), result(1)), {0: 2})
        assert (due(store), due(store)) == ({"7": State.UNDONE}, {})


def test_a_call_stays_due_until_it_is_published_and_a_repeated_event_is_no_change(tmp_path):
    opened, committed, repeated = decided(call(), result(1), result(1))
    with OutcomeStore(tmp_path / "state", "topics", keeps_answers=False) as store:
        store.take([opened, committed], {0: 2})
    assert b"seat 12" not in (tmp_path / "state").read_bytes()
    with OutcomeStore(tmp_path / "state", "topics", keeps_answers=False) as store:
        assert (store.positions(), due(store)) == ({0: 2}, {"7": State.DONE})
        store.take([repeated], {0: 3})
        assert due(store) == {}
    with OutcomeStore(tmp_path / "state", "other topics", keeps_answers=False) as store:
        assert store.positions() == {}


def test_another_file_is_refused_and_stays_as_it_is(tmp_path):
    (tmp_path / "text").write_text("an order\n" * 100)
    with closing(sqlite3.connect(tmp_path / "orders")) as database:
        database.execute("CREATE TABLE stories (text)")
    for path in tmp_path.iterdir():
        before = path.read_bytes()
        with pytest.raises(UsageError, match="is not a file of `epochfence publish`"):
            OutcomeStore(path, "topics", keeps_answers=False)
        assert path.read_bytes() == before


def test_a_record_fits_its_topic_whatever_the_sender_wrote():
    story = Story("7", tool="x" * 900_000, state=State.DONE, answer=bytes(200_000))
    record = json.loads(value := OutcomeRecords(1_000_000).value(story))
    assert (len(value) < 10_000, record["answer"], record["answer_left_out"]) == (True, None, True)


@pytest.mark.parametrize(
    ("text", "stays_a_value"),
    [
        ('{"id":9223372036854775807,"seats":[1.5,null,true,"a"]}', True),
        ("[" * 50 + "]" * 50, True),
        ("[" * 51 + "]" * 51, False),
        ('{"a":' * 51 + "1" + "}" * 51, False),
        ('{"ids":[9223372036854775808]}', False),
        ("-" + "9" * 1_200, False),
        ('[{"' + "k" * 60_000 + '":1}]', False),
    ],
    ids=["usual", "50 levels", "51 levels", "51 objects", "65 bits", "long number", "long name"],
)
def test_an_answer_that_other_parsers_refuse_or_change_is_published_as_text(text, stays_a_value):
    record = json.loads(OutcomeRecords(1_000_000).value(Story("7", state=State.DONE, answer=text.encode())))
    assert record["answer"] == (json.loads(text) if stays_a_value else text)


def test_the_file_of_release_0_3_0_goes_on_and_another_schema_only_writes_its_calls_again(tmp_path):
    path = tmp_path / "state"
    with OutcomeStore(path, "topics", keeps_answers=False, schema_id=1) as store:
        store.take(decided(call(), result(1)), {0: 2})
        due(store)
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("UPDATE purpose SET text = ?", ("topics 1 False ['call_id', 'incarnation']",))
    for schema_id, again in ((1, {}), (2, {"7": State.DONE}), (2, {})):
        with OutcomeStore(path, "topics", keeps_answers=False, schema_id=schema_id) as store:
            assert (store.positions(), due(store)) == ({0: 2}, again)


def test_the_file_of_release_0_5_0_gains_its_table_and_goes_on(tmp_path):
    with OutcomeStore(tmp_path / "state", "topics", keeps_answers=False) as store:
        store.take(decided(call(), result(1)), {0: 2})
    with closing(sqlite3.connect(tmp_path / "state")) as database:
        database.execute("DROP TABLE earlier_stories")
    with OutcomeStore(tmp_path / "state", "topics", keeps_answers=False) as store:
        assert (store.positions(), due(store)) == ({0: 2}, {"7": State.DONE})
