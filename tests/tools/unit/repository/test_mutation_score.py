"""What `python -m tests.support.runner.mutation` says of mutmut's verdicts."""

from __future__ import annotations

import pytest

from tests.support.runner import mutation

RESULTS = """
    epochfence.protocol.fold.x_match_row__mutmut_1: killed
    epochfence.protocol.fold.x_match_row__mutmut_2: survived
    epochfence.protocol.fold.x_match_row__mutmut_3: timeout
    epochfence.protocol.records.x__copier__mutmut_1: survived
    epochfence.protocol.records.x__copier__mutmut_2: no tests
    epochfence.protocol.fold.x_fold__mutmut_1: not checked
"""

COPIERS = [f"epochfence.protocol.records.x__copier__mutmut_{number}" for number in (1, 2)]


def test_survivors_are_told_and_those_with_a_reason_are_counted(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(mutation, "_difference", lambda name: f"    -> of {name}")
    monkeypatch.setattr(mutation, "EXPLAINED", dict.fromkeys(COPIERS, "runs at import"))
    assert mutation.told(RESULTS.splitlines()) == 1
    assert capsys.readouterr().out.splitlines() == [
        "epochfence.protocol.fold.x_match_row__mutmut_2: survived",
        "    -> of epochfence.protocol.fold.x_match_row__mutmut_2",
        "5 mutants, 2 killed, 2 explained, 1 survive",
    ]
    good = [line for line in RESULTS.splitlines() if "mutmut_2: survived" not in line]
    assert mutation.told(good) == 0
    assert mutation.told([]) == 1, "no mutant at all is no score"


def test_the_tests_that_are_run_are_there() -> None:
    assert [name for name in mutation.TESTS if not (mutation.ROOT / name).exists()] == []
    assert all(reason for reason in mutation.EXPLAINED.values())
