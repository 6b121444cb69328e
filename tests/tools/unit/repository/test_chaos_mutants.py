"""The engines with one thing wrong are edits of today's engine. What they do on a cluster is `make chaos-mutants`'s."""

from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.chaos.mutants import BROKEN
from tests.support.mutants.swap import Mutant, in_place

EDITS = [(name, edit) for name, broken in BROKEN.items() for edit in broken.edits]


@pytest.mark.parametrize(("name", "edit"), EDITS, ids=[f"{name}-{edit.module}" for name, edit in EDITS])
def test_each_edit_fits_the_engine_as_it_stands(name: str, edit: Mutant) -> None:
    module, old, new = edit.module, edit.old, edit.new
    spec = find_spec(module)
    assert spec is not None
    source = Path(str(spec.origin)).read_text("utf-8")
    assert source.count(old) == 1, f"{name}: its text is {source.count(old)} times in {module}"
    compile(source.replace(old, new), module, "exec")


@pytest.mark.parametrize("name", BROKEN)
def test_a_mutant_edits_each_module_only_once(name: str) -> None:
    """`in_place` starts from the file, so a second edit would discard the first."""
    modules = [edit.module for edit in BROKEN[name].edits]
    assert len(modules) == len(set(modules))


def test_an_edit_of_a_default_argument_takes_effect_and_is_reverted(tmp_path, monkeypatch) -> None:
    source = """
UNSET = object()
class Reader:
    def read(self, limit=1, *, retries=2):
        return limit, retries
def is_unset(value=UNSET):
    return value is UNSET
"""
    (tmp_path / "with_defaults.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    module = import_module("with_defaults")
    with in_place(Mutant("", "with_defaults", "limit=1, *, retries=2", "limit=3, *, retries=4", "")):
        assert module.Reader().read() == (3, 4)
        assert module.is_unset()
    assert module.Reader().read() == (1, 2)
