"""How a tool could be undone, judged by the names and schemas that its server lists."""

import re
from typing import Any

import pytest

from epochfence.mcp_proxy.authoring.server_state import build_success_pattern
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess, guess_undo
from epochfence.mcp_proxy.transport.tool_hints import NO_OBSERVATIONS, ObservedCalls, parse_tool
from epochfence.text.names import split_singular_words


def listed(name: str, *takes: str, gives: dict[str, Any] | None = None, reads: bool | None = None) -> dict[str, Any]:
    """A tool as servers list it. A parameter with `[]` at its end is a list."""
    properties = {one.removesuffix("[]"): {"type": "array" if one.endswith("[]") else "string"} for one in takes}
    tool: dict[str, Any] = {"name": name, "inputSchema": {"type": "object", "properties": properties}}
    if gives is not None:
        tool["outputSchema"] = {"type": "object", "properties": gives}
    if reads is not None:
        tool["annotations"] = {"readOnlyHint": reads}
    return tool


ENTITY = {"type": "object", "properties": {"name": {}, "notes": {"type": "array"}}}
DELETED = {"deletions": {"type": "array", "items": {"properties": {"entityName": {}, "notes": {}}}}}

CASES: dict[str, tuple[list[dict[str, Any]], UndoGuess | None]] = {
    "by what the answer names": (
        [listed("book", "seat", gives={"reference": {}}), listed("cancel_booking", "reference")],
        UndoGuess("cancel_booking", {"reference": "$.result.structuredContent.reference"}),
    ),
    "by the id of the thing": (
        [
            listed("create-event", "title", gives={"event": {"properties": {"id": {}}}}),
            listed("delete-event", "eventId"),
        ],
        UndoGuess("delete-event", {"eventId": "$.result.structuredContent.event.id"}),
    ),
    "a list of names": (
        [
            listed("createEntities", "entities[]", gives={"entities": {"type": "array", "items": ENTITY}}),
            listed("deleteEntities", "entityNames[]"),
        ],
        UndoGuess("deleteEntities", {"entityNames": "$.result.structuredContent.entities[*].name"}),
    ),
    "not by the id of its author": (
        [
            listed("create_comment", "text", gives={"author": {"properties": {"id": {}}}, "id": {}}),
            listed("delete_comment", "id"),
        ],
        UndoGuess("delete_comment", {"id": "$.result.structuredContent.id"}),
    ),
    "not if only its author has an id": (
        [
            listed("create_comment", "text", gives={"author": {"properties": {"id": {}}}}),
            listed("delete_comment", "id"),
        ],
        None,
    ),
    "the only one of a list": (
        [listed("create_record", "fields", gives={"id": {}}), listed("delete_records", "recordIds[]")],
        UndoGuess("delete_records", {"recordIds": ["$.result.structuredContent.id"]}),
    ),
    "by the arguments where the answer has nothing": (
        [listed("lock_door", "door"), listed("unlock_door", "door")],
        UndoGuess("unlock_door", {"door": "$.arguments.door"}),
    ),
    "moved back": (
        [listed("move_file", "source", "destination")],
        UndoGuess("move_file", {"source": "$.arguments.destination", "destination": "$.arguments.source"}),
    ),
    "written back": (
        [listed("write_file", "path", "content"), listed("read_file", "path"), listed("read_text_file", "path")],
        UndoGuess(
            "write_file",
            {"path": "$.arguments.path", "content": "$.before.text"},
            "read_text_file",
            {"path": "$.arguments.path"},
        ),
    ),
    "perhaps, if its answer were described": (
        [listed("book", "seat"), listed("cancel_booking", "reference")],
        UndoGuess("cancel_booking", None),
    ),
    "another thing": ([listed("create_issue", "title"), listed("delete_comment", "title")], None),
    "nothing": ([listed("send_mail", "to"), listed("get_mail", "to")], None),
}


@pytest.mark.parametrize("case", CASES)
def test_an_undo_is_found_by_names_and_schemas(case: str) -> None:
    (first, *others), expected = CASES[case]
    tools = {str(one["name"]): parse_tool(one) for one in (first, *others)}
    assert guess_undo(tools[first["name"]], tools) == expected


def test_items_with_other_names_are_made_anew() -> None:
    results = {"items": {"properties": {"entityName": {}, "addedNotes": {}}}, "type": "array"}
    add = parse_tool(listed("add_notes", "notes[]", gives={"results": results}))
    delete = parse_tool({"name": "delete_notes", "inputSchema": {"properties": DELETED}})
    undo = guess_undo(add, {"add_notes": add, "delete_notes": delete})
    assert undo is not None
    made = {"entityName": "$.item.entityName", "notes": "$.item.addedNotes"}
    assert undo.arguments == {"deletions": {"$each": "$.result.structuredContent.results", "$make": made}}


@pytest.mark.parametrize("gives", [None, {}], ids=["no schema", "an open schema"])
def test_observed_answers_stand_in_for_a_schema(gives: dict[str, Any] | None) -> None:
    book = parse_tool(listed("book", "seat", gives=gives), ObservedCalls(1, 0.1, ("$.result.json.reference",)))
    tools = {"book": book, "cancel_booking": parse_tool(listed("cancel_booking", "reference"))}
    assert guess_undo(book, tools) == UndoGuess("cancel_booking", {"reference": "$.result.json.reference"})


@pytest.mark.parametrize(
    ("name", "reads", "has_effect"),
    [("get_seat", None, False), ("book", None, True), ("get_seat", False, True), ("book", True, False)],
)
def test_a_servers_own_word_counts_more_than_a_name(name: str, reads: bool | None, has_effect: bool) -> None:
    assert parse_tool(listed(name, reads=reads), NO_OBSERVATIONS).has_effect is has_effect


def test_names_have_the_same_words_however_they_are_written() -> None:
    assert (
        split_singular_words("createEntities")
        == split_singular_words("create-entities")
        == split_singular_words("create_entity")
        == ["create", "entity"]
    )
    assert split_singular_words("getHTTPStatus") == ["get", "http", "status"]


@pytest.mark.parametrize(("gives", "takes"), [("path", "path"), ("id", "note_id")])
def test_an_answer_that_repeats_an_argument_does_not_show_that_the_thing_is_new(gives: str, takes: str) -> None:
    create = parse_tool(listed("create_note", takes, gives={gives: {}}))
    undo = guess_undo(create, {"create_note": create, "delete_note": parse_tool(listed("delete_note", takes))})
    assert undo == UndoGuess("delete_note", {takes: f"$.arguments.{takes}"})


@pytest.mark.parametrize("name", ["search_and_replace", "get_or_create_user", "list_push"])
def test_a_name_that_begins_like_a_reading_may_have_an_effect(name: str) -> None:
    assert parse_tool(listed(name)).has_effect


@pytest.mark.parametrize(
    ("tried", "other_success", "refusal"),
    [
        ("Made spare at J2:R16", "Made late at L2:T16", "Chart late exists"),
        ("Made spare, id 3f2a-77b1", "Made other one, id 9-c0ffee", "Not made"),
        ('{"ok": true, "range": "J2:R16", "by": "Ada"}', '{"ok":true,"by":"Bo","range":"A1"}', '{"ok": false}'),
        ('{"status": "created", "at": "J2"}', '{"status": "created", "at": "B"}', '{"status": "exists", "at": "B"}'),
    ],
)
def test_a_learned_success_fits_other_arguments_and_no_refusal(tried: str, other_success: str, refusal: str) -> None:
    pattern = build_success_pattern(tried, {"name": "spare", "at": "J2"})
    assert [bool(re.search(pattern, text)) for text in (tried, other_success, refusal)] == [True, True, False]
