"""The wheel runs the code that is in the repository: hatch_build.py gives the compiler each file as it is."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

import hatch_build
from epochfence.wire.bundled_codecs import generate_appending_source, generate_decoder_source
from epochfence.wire.data_files import legacy_schema_names, schema_names
from hatch_build import HOT, ROOT

PACKAGE = ROOT / "processor" / "epochfence"
CODECS = "wire/written/"
MODULES = sorted(path for pattern in HOT for path in PACKAGE.glob(pattern))


def sources_in(package: Path) -> dict[str, bytes]:
    return {str(path.relative_to(package)): path.read_bytes() for path in package.rglob("*.py")}


@pytest.fixture(scope="module")
def compiler_input(tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    """The package at the moment when the compiler would start. The suite `compiled` tests the compiler's output."""
    scratch = tmp_path_factory.mktemp("build")
    sources: dict[str, bytes] = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", sys.path.copy())
        patch.setattr(hatch_build, "_run", lambda *_: sources.update(sources_in(scratch / "epochfence")))
        hatch_build.compile_into(scratch)
    return sources


def test_the_compiler_reads_each_file_as_it_is_in_the_repository(compiler_input: dict[str, bytes]) -> None:
    changed = [name for name, source in sources_in(PACKAGE).items() if compiler_input[name] != source]
    assert changed == ["__init__.py"], "only this file is replaced, and the wheel takes it from the repository"


def test_the_build_adds_only_the_codecs_that_an_interpreted_package_runs(compiler_input: dict[str, bytes]) -> None:
    schemas = (*schema_names(), *legacy_schema_names())
    codecs = [maker(schema) for schema in schemas for maker in (generate_decoder_source, generate_appending_source)]
    added = compiler_input.keys() - sources_in(PACKAGE).keys()
    assert added == {f"{CODECS}{name}.py" for name in ("__init__", *(codec.name for codec in codecs))}
    for codec in codecs:
        assert compiler_input[f"{CODECS}{codec.name}.py"].decode().endswith(codec.render())


def test_each_hot_pattern_names_a_file() -> None:
    """A file that is moved would otherwise stay interpreted, and only a benchmark would show it."""
    assert [pattern for pattern in HOT if not any(PACKAGE.glob(pattern))] == [f"{CODECS}*.py"]


@pytest.mark.parametrize("path", MODULES, ids=lambda path: str(path.relative_to(PACKAGE)))
def test_no_compiled_error_derives_from_an_interpreted_class(path: Path) -> None:
    """mypyc puts the `__dict__` of such an error where its base has the weak references. The collector then crashes."""
    classes = [node for node in ast.walk(ast.parse(path.read_text("utf-8"))) if isinstance(node, ast.ClassDef)]
    assert [node.name for node in classes if any(ast.unparse(base).endswith("Error") for base in node.bases)] == []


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
