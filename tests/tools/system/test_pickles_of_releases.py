"""What a release has pickled loads in this version, without a warning and with the same field values."""

import json
import subprocess
import sys

import pytest

from epochfence.public import PUBLIC_API
from tests.releases import pickled_values
from tests.releases.earlier_version import COMMIT_BY_FORMAT, environment_of, unpack_commit
from tests.support.processes.verbs import environment

MISSING_FIELDS = {1: {"Checkpoint.continues", "ToolCall.labels"}}
"""These classes are compiled, and take no decorator. docs/guides/upgrade.md states the limit."""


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
    assert faults == dict.fromkeys(MISSING_FIELDS.get(version, ()), "is missing")
