"""What hatch_build.py does to the source before it is compiled: the same program, on the same lines."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

from hatch_build import HOT, ROOT, prepared

PACKAGE = ROOT / "processor" / "epochfence"
MODULES = sorted(path for pattern in HOT for path in PACKAGE.glob(pattern))


def functions(source: str) -> dict[str, int]:
    """The line of each function, by its name and class."""
    found = {}
    for node in ast.parse(source).body:
        members = node.body if isinstance(node, ast.ClassDef) else [node]
        for member in members:
            if isinstance(member, ast.FunctionDef):
                found[f"{getattr(node, 'name', '')}.{member.name}"] = member.lineno
    return found


@pytest.mark.parametrize("path", MODULES, ids=lambda path: str(path.relative_to(PACKAGE)))
def test_every_function_stays_on_its_line(path: Path) -> None:
    source = path.read_text("utf-8")
    before, after = functions(source), functions(prepared(source))
    assert before.items() <= after.items()
    assert {name.rpartition(".")[2] for name in after.keys() - before.keys()} <= {"__init__", "__reduce__"}


@pytest.mark.parametrize("path", MODULES, ids=lambda path: str(path.relative_to(PACKAGE)))
def test_no_compiled_error_derives_from_an_interpreted_class(path: Path) -> None:
    """mypyc puts the `__dict__` of such an error where its base has the weak references. The collector then crashes."""
    classes = [node for node in ast.walk(ast.parse(path.read_text("utf-8"))) if isinstance(node, ast.ClassDef)]
    assert [node.name for node in classes if any(ast.unparse(base).endswith("Error") for base in node.bases)] == []


SEAT = '''"""A module."""

from dataclasses import dataclass

LIMIT = 3


@dataclass(slots=True)
class Seat:
    """One of them."""

    row: int

'''


def test_a_constructor_is_written_out_and_a_constant_is_final() -> None:
    lines = prepared(SEAT).split("\n")
    assert "    def __init__(self, row: int) -> None: self.row = row" in lines
    assert "LIMIT: Final = 3" in lines


BUILD = """
import sys
from importlib.metadata import packages_distributions
from pathlib import Path

class Isolated:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in others:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

from hatch_build import CompiledHotPath, write_codecs

declared = {need.partition(">")[0].partition("[")[0] for need in CompiledHotPath.dependencies(None)}
there = packages_distributions()
others = {name for name, by in there.items() if not declared & {each.replace("_", "-") for each in by}}
sys.meta_path.insert(0, Isolated())
scratch = Path(sys.argv[1])
(scratch / "epochfence" / "wire").mkdir(parents=True)
write_codecs(scratch)
"""


def test_the_build_declares_what_it_imports(tmp_path: Path) -> None:
    environment = os.environ | {"EPOCHFENCE_COMPILE": "1"}
    command = [sys.executable, "-c", BUILD, str(tmp_path)]
    built = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
