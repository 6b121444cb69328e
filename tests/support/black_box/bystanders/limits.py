"""The cases that the fence does not cover. The generator leaves each out by name, and `--let-in NAME` draws it."""

from enum import Enum


class Limit(Enum):
    UNDECLARED_202 = "A tool with `before` answers before its effect, and does not declare `deferred=True`."
    UNCHECKED_ID = (
        "An undo deletes by id without checking the UUID, and runs when its record is gone: "
        "the tool is deferred, a request or a process has failed, or somebody else has deleted the record."
    )
    LATE_DELETE_BY_ID = "An undo checks the UUID and then deletes by id, and that request lands after the id is reused."
    NAME_WITHOUT_BEFORE = (
        "An undo deletes by name, its tool has no `before`, the name exists, and the fence does not learn that: "
        'the request, the answer or the process is lost, or the error does not say "already exists".'
    )
    ERROR_AS_OLD_STATE = "`before` returns a record that looks like a transient error, and `failed` covers it."
    STALE_BEFORE = "A call begins while the accepted write of an earlier call on its resource is still queued."
    UNCHECKED_EDIT = (
        "A writer that does not hold the resource changes a record, or reuses its id, and the undo cannot check that: "
        "the call is running, in doubt or being undone, or its tool is deferred or has no `before`."
    )
    EQUAL_EDIT = "The outsider writes the very value that a call has written, as by adding the same member to a set."
    EDIT_OF_CREATED_RECORD = (
        "A call edits a record that a call without its `resource` has created, and the edit's last undo does not "
        "come first: the edit is deferred, meets a fault, or stays while the creation is undone."
    )
