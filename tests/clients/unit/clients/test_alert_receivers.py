"""What leaves through a command or a webhook has an error's class, and not its message."""

import json
from dataclasses import replace

import pytest

from epochfence.clients.alert_receivers import CommandReceiver, without_messages
from epochfence.conventions.endings import UndoFailure
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.story import Story


@pytest.mark.parametrize(
    ("error", "left"),
    [
        ("SMTPError: no route to ann@example.com", "SMTPError"),
        ("ConnectionError", "ConnectionError"),
        ("Annabel has no mailbox", None),
        ("no route to ann@example.com", None),
    ],
)
def test_a_command_gets_no_message(tmp_path, error, left):
    story = replace(Story("c"), tool="mail", tool_outcome=Outcome.UNKNOWN, tool_error=error, undo_error=error)
    CommandReceiver(f'cat > "{tmp_path}/json"; echo "$CALL_TEXT $CALL_CAUSE" > "{tmp_path}/text"')(story)
    told = json.loads((tmp_path / "json").read_text())
    assert (told["tool_error"], told["undo_error"]) == (left, left)
    sent = (tmp_path / "json").read_text() + (tmp_path / "text").read_text()
    assert "ann@" not in sent
    assert "Annabel" not in sent


def test_the_reason_of_a_refusal_stays():
    story = replace(Story("c"), undo_error="refused: it has changed", undo_failure=UndoFailure.STATE_CHANGED)
    assert without_messages(story).refusal == "it has changed"
