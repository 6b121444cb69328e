"""What a release has pickled loads in this version, without a warning and with the same field values."""

import json
import subprocess
import sys

import pytest

from epochfence.public import PUBLIC_API
from tests.releases import pickled_values
from tests.releases.earlier_version import COMMIT_BY_FORMAT, environment_of, unpack_commit
from tests.support.processes.verbs import environment

REPORT_FIELDS_OF_FORMAT_3 = "Report.groups Report.outcomes Report.outcomes_over_time Report.without_undo"
KNOWN_FAULTS = {
    1: f"""
        DeprecationWarning TopicFacts Checkpoint.continues Committed.seq Compensated.reason Compensating.reason
        Decision.tool Escalated.reason Failed.seq Proof.undos Proof.void Report.escalated_before Report.flagged
        Report.not_final Report.reported {REPORT_FIELDS_OF_FORMAT_3} Timeline.decided Timeline.story ToolCall.labels
    """,
    2: f"""
        DeprecationWarning Committed.seq Failed.seq NoBodyError._is_exception Proof.undos Report.escalated_before
        {REPORT_FIELDS_OF_FORMAT_3} Timeline.story Undo.labels
    """,
    3: """
        DeprecationWarning Committed.seq Failed.seq Missed.news Missed.of_earlier_tries Missed.tools_by_id
        NoBodyError._is_exception Report.escalated_before Restored.in_place TakenBack.settling Unseen.ends
        Unseen.made_again
    """,
    4: """
        DeprecationWarning AskedCall Missed.of_earlier_tries Missed.tools_by_id NoBodyError._is_exception
        Report.escalated_before TakenBack.settling
    """,
    5: "Missed News NoBodyError._is_exception Report.escalated_before TakenBack.settling",
    6: "Missed News NoBodyError._is_exception Report.escalated_before TakenBack.settling",
    7: """
        AdviceInputs.error AdviceInputs.has_remaining_call AdviceInputs.has_settling_call AdviceInputs.is_restored
        AdviceInputs.is_cancelled_by_framework AdviceInputs.lands_within_ms AdviceInputs.locks_resources
        AdviceInputs.wait_timeout_ms Missed.tools_by_id TakenBack.settling
    """,
    8: "AdviceInputs.locks_resources",
}
"""Bugs of 0.9.0: classes that do not load, and fields that are missing or wrong. Delete each one that is fixed."""


@pytest.mark.rotating
@pytest.mark.parametrize("version", COMMIT_BY_FORMAT)
def test_a_pickle_loads_with_the_same_fields(version, tmp_path):
    def run(variables, *arguments):
        command = [sys.executable, *arguments, tmp_path / "pickles"]
        api = json.dumps(PUBLIC_API)
        return subprocess.check_output(command, input=api, env=variables, cwd=tmp_path, text=True, timeout=120)

    old = environment_of(unpack_commit(COMMIT_BY_FORMAT[version], tmp_path / "old"))
    pickled_classes = set(run(old, pickled_values.__file__, "dump").split())
    assert pickled_classes >= {"Committed", "CallRecord", "Decision", "FenceToken", "GhostWrite", "Report", "Verdict"}

    faults = json.loads(run(environment(), "-W", "error", pickled_values.__file__, "load"))
    known = set(KNOWN_FAULTS.get(version, "").split())
    assert {place: fault for place, fault in faults.items() if place not in known} == {}
    assert known - set(faults) == set(), "these are fixed: delete them from KNOWN_FAULTS"
