"""The ends of programs with a fence on Kafka. tests/agents/system/test_agent_programs.py has them on a file."""

from pathlib import Path

import pytest

from tests.support.processes import program_endings
from tests.support.servers.fenced import Fenced


def test_an_effect_that_lands_while_the_program_ends_is_undone(fenced: Fenced, tmp_path: Path) -> None:
    program_endings.check_late_effect_is_undone("never closed", tmp_path, fenced.variables)


@pytest.mark.alone
def test_the_call_of_a_killed_replica_is_undone_within_ten_seconds(fenced: Fenced, tmp_path: Path) -> None:
    assert program_endings.seconds_from_deadline_to_undo(tmp_path, fenced.variables) < 10
