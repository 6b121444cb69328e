"""Sets and excluded fields in drawn types: across processes, hash seeds and the upgrade from 0.8.0."""

import json
import os
import re
import sqlite3
import subprocess
import sys
import zlib
from contextlib import closing, suppress
from itertools import chain

import pytest

from tests.releases.earlier_version import VERSION_0_8_0, environment_of, unpack_commit
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import ROOT, environment
from tests.support.requests.drawn_values import SECRET, draw_with_secrets, draw_with_sets

pytestmark = pytest.mark.rotating(files="programs on a file")

SEEDS = range(int(os.getenv("DRAWN_VALUES", "20")))


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return environment_of(unpack_commit(VERSION_0_8_0, tmp_path_factory.mktemp("released")))


@pytest.fixture
def play(tmp_path):
    def play(kind, hash_seed, *then, variant=0, variables=None):
        log = f"file:{tmp_path}/agent.epochfence"
        command = [sys.executable, "-m", "tests.support.requests.drawn_calls", log, kind, str(len(SEEDS)), str(variant)]
        variables = (variables or environment()) | {"PYTHONHASHSEED": str(hash_seed)}
        ran = subprocess.run([*command, *then], cwd=ROOT, env=variables, capture_output=True, text=True, timeout=170)
        assert ran.returncode == 0, ran.stderr[-3000:]
        return json.loads(ran.stdout.splitlines()[-1])

    yield play
    end_processors(tmp_path / "agent.epochfence")


def find_others(events, kinds, *allowed, seeds=SEEDS):
    """Return the calls of these kinds whose events are not among the allowed."""
    names = [f"{kind} {seed}" for kind in kinds.split() for seed in seeds]
    return {name: events.get(name) for name in names if events.get(name) not in allowed}


def list_restorable_seeds(draw):
    return [seed for seed in SEEDS if not draw(seed).has_rare_container]


def count_secrets(folder):
    """Search each file's bytes, and the compressed records in the log's tables."""
    contents = [path.read_bytes() for path in folder.rglob("*") if path.is_file()]
    with closing(sqlite3.connect(folder / "agent.epochfence")) as log:
        for (table,) in log.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            for cell in chain.from_iterable(log.execute(f'SELECT * FROM "{table}"')):
                with suppress(zlib.error, TypeError):
                    contents.append(zlib.decompress(cell))
    return len({found for content in contents for found in re.findall(rb"%s\d+" % SECRET.encode(), content)})


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_the_order_of_a_set_changes_no_call(play, released, is_upgrade):
    first = play("sets", 1, variables=released if is_upgrade else None)
    again = play("sets", 2, "undo")

    # 0.8.0 has logged neither the items of such a set, nor a digest of them.
    drawn = {seed: draw_with_sets(seed) for seed in SEEDS}
    seeds = [
        seed for seed in SEEDS if not (is_upgrade and drawn[seed].has_rare_container and drawn[seed].has_joined_set)
    ]
    assert find_others(first, "step key before", ["ran", "whole"]) == {}
    not_whole = "altered" if is_upgrade else "AnswerNotStoredError"  # 0.8.0 did not mark a result as lossy
    assert find_others(again, "step key before", ["whole"], [not_whole], seeds=seeds) == {}
    assert find_others(again, "undo", ["whole"], ["altered"], seeds=seeds) == {}
    assert find_others(again, "step key before undo", ["whole"], seeds=list_restorable_seeds(draw_with_sets)) == {}


def test_another_set_is_another_call(play):
    play("sets", 1)
    other = play("sets", 2, variant=1)

    assert find_others(other, "step", ["ran", "whole"], ["ToolChangedError"]) == {}
    assert find_others(other, "key", ["KeyConflictError"]) == {}


def test_an_excluded_field_is_compared_but_never_logged_or_invented(play, tmp_path):
    first = play("secrets", 1)
    other = play("secrets", 2, variant=1)
    again = play("secrets", 3, "undo")

    restorable = list_restorable_seeds(draw_with_secrets)
    assert count_secrets(tmp_path) == 0
    assert find_others(first, "step key", ["ran", "whole"]) == {}
    assert find_others(first, "before", ["NotDone"], seeds=restorable) == {}
    assert find_others(other, "step", ["ToolChangedError"]) == {}
    assert find_others(other, "key", ["KeyConflictError"]) == {}
    assert find_others(again, "step key undo", ["withheld"], ["altered"]) == {}
    assert find_others(again, "step key undo", ["withheld"], seeds=restorable) == {}


def test_an_excluded_field_that_0_8_0_logged_is_recognized_and_restored(play, released, tmp_path):
    play("secrets", 1, variables=released)
    on_release = play("secrets", 2, variables=released)
    now = play("secrets", 3, "undo")

    whole = [seed for seed in SEEDS if on_release[f"step {seed}"] == ["whole"]]
    assert count_secrets(tmp_path) >= len(whole) > 0
    assert {name: now[name] for name in on_release} == on_release
    assert find_others(now, "undo", ["whole"], seeds=whole) == {}
    assert find_others(play("secrets", 4, variant=1), "key", ["KeyConflictError"], seeds=whole) == {}


@pytest.mark.usefixtures("held_rules")
def test_a_replica_of_0_8_0_never_repeats_a_call_with_an_excluded_field(play, released):
    play("secrets", 1)
    old = play("secrets", 2, variables=released)

    assert [name for name, events in old.items() if "ran" in events and not name.startswith("before")] == []
