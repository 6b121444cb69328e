"""For generated argument models, an equal request has one effect, and a different one never gets its result.

Each case spans two processes with different hash seeds. tests/support/requests/play.py has the scenarios.
"""

import sys
from itertools import count

import pytest

from tests.releases.earlier_version import VERSION_0_7_1, VERSION_0_10_0, environment_of, unpack_commit
from tests.support.frameworks import python_with_google_adk, require
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import environment
from tests.support.requests.models import HIDDEN
from tests.support.requests.play import judge, play_in_two_processes

SEEDS = range(18)  # each kind of field is the one that differs
ADAPTERS = ["loop", "pydantic_ai", "langchain", "openai_agents", "mcp", "fastmcp", "google_adk"]

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def find_faults(tmp_path):
    numbers = count()

    def find(adapter, seeds, environments):
        if adapter != "google_adk":
            require(adapter)
        python = python_with_google_adk() if adapter == "google_adk" else sys.executable
        log = tmp_path / f"{next(numbers)}.epochfence"
        try:
            cases = play_in_two_processes(log, [f"{adapter}:{seed}" for seed in seeds], environments, python)
        finally:
            end_processors(log)
        stored = b"".join(path.read_bytes() for path in tmp_path.glob(f"{log.name}*") if path.is_file())
        assert b"table" in stored
        assert HIDDEN.encode() not in stored
        return {(name, fault) for name, steps in cases.items() for fault in judge(name, steps)}

    return find


@pytest.mark.rotating
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_each_request_has_its_own_single_effect(find_faults, adapter):
    assert find_faults(adapter, SEEDS, [environment()] * 2) == set()


def test_also_across_a_rotation_of_the_digest_keys(find_faults):
    environments = [environment() | {"EPOCHFENCE_DIGEST_KEYS": keys} for keys in ("old,new", "new,old")]
    assert find_faults("loop", SEEDS[-6:], environments) == set()


@pytest.mark.rotating
@pytest.mark.parametrize("adapter", ["loop", "pydantic_ai"])  # one compared the raw arguments, and one the validated
@pytest.mark.usefixtures("held_rules")
def test_calls_without_request_digests_are_retried_no_worse_than_by_their_release(find_faults, adapter, tmp_path):
    old, new = environment_of(unpack_commit(VERSION_0_7_1, tmp_path / "old")), environment()
    seeds = SEEDS[::2]
    released = find_faults(adapter, seeds, [old, old])
    assert {"doubled", "another's result"} <= {fault for _, fault in released}

    assert find_faults(adapter, seeds, [old, new]) <= released


@pytest.mark.rotating
@pytest.mark.parametrize("adapter", ["loop", "pydantic_ai"])
@pytest.mark.usefixtures("held_rules")
def test_a_replica_of_the_previous_release_recognizes_our_requests(find_faults, adapter, tmp_path):
    previous = environment_of(unpack_commit(VERSION_0_10_0, tmp_path / "previous"))
    assert find_faults(adapter, SEEDS[::2], [environment(), previous]) == set()
