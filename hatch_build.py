"""Compiles the hot path to machine code while a wheel is built. That makes it three times as fast.

mypyc compiles typed Python. HOT names the files: they handle each record between its fetch and its decision. The wheel
has the Python files too, and Python prefers the machine code.

First a copy of the source is changed in three ways, which keep its behaviour and its line numbers:

1. *Codecs.* wire/own_codecs.py makes each codec as text from a schema and runs it. Here the text becomes a module.
2. *Constructors.* A dataclass makes its constructor during the import, and that stays interpreted. Here it is written
   out. The garbage collector also learns that these values are never in a cycle, so it skips them.
3. *Constants.* Names in capitals become final, so they need no lookup.

With `EPOCHFENCE_COMPILE=0` nothing is compiled. With `1` the build fails if it cannot compile. Without it, it compiles
if there is a C compiler. An editable install is never compiled.
"""

import ast
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ROOT = Path(__file__).parent
PACKAGE = Path("epochfence")
HOT = (
    "protocol/*.py",
    "wire/appending.py",
    "wire/varint.py",
    "wire/codec.py",
    "wire/routing.py",
    "wire/written/*.py",
    "log/running_hash.py",
    "engine/memory_table.py",
    "engine/merge.py",
    "engine/table_catch_up.py",
    "engine/stored_table.py",
    "engine/table_topic.py",
    "engine/table_writing.py",
    "engine/task.py",
    "engine/watchdog.py",
    "engine/kafka/fetching.py",
    "engine/kafka/transactions.py",
    "engine/process/call_counts.py",
    # What an audit does to each of millions of decisions.
    "log/kafka/reader.py",
    "audit/verify.py",
    "audit/call_rules.py",
    "audit/archive.py",
    "audit/unfoldable_calls.py",
)
WANTED = os.environ.get("EPOCHFENCE_COMPILE", "")

_SETUP = """
from concurrent.futures import ThreadPoolExecutor

from mypyc.build import mypycify
from setuptools import setup
from setuptools.command.build_ext import build_ext


class AtOnce(build_ext):
    def build_extensions(self):
        one_by_one = self.compiler.compile

        def at_once(sources, *arguments, **named):
            with ThreadPoolExecutor({jobs}) as pool:
                found = pool.map(lambda source: one_by_one([source], *arguments, **named), sources)
                return [compiled for some in found for compiled in some]

        self.compiler.compile = at_once
        super().build_extensions()


options = ["--ignore-missing-imports", "--follow-imports=silent", *{paths}]
hot = mypycify(options, opt_level="3", debug_level="0", group_name="epochfence.hot", multi_file=True)
for extension in hot:
    extension.include_dirs.append("build/epochfence")  # mypyc puts the header where the group's name says
setup(name="hot", ext_modules=hot, cmdclass=dict(build_ext=AtOnce))
"""
_VALUE = "dataclass(slots=True)"
_CONSTANT = re.compile(r"^(_?[A-Z][A-Z0-9_]*)(?:: ([^=]+))? = ", re.MULTILINE)


class CompiledHotPath(BuildHookInterface[Any]):
    """Hatchling's hook: puts the machine code into a wheel."""

    def dependencies(self) -> list[str]:
        """What the build needs beside hatchling: the compiler, and what the codecs' makers import."""
        needs = ["mypy[mypyc]>=2.0", "fastavro>=1.9", "librt>=0.17", "mypy-extensions>=1.0"]
        return needs if _is_wanted() else []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, and name the files that the wheel takes."""
        if version == "editable" or self.target_name != "wheel" or not _is_wanted():
            return
        self.scratch = Path(tempfile.mkdtemp(prefix="epochfence-compile-"))
        try:
            made = compile_into(self.scratch)
        except subprocess.CalledProcessError as error:
            print(error.stdout[-4_000:], file=sys.stderr)
            if WANTED == "1":
                raise
            self.app.display_warning("epochfence: the hot path was not compiled; this wheel runs as Python, and slower")
            return
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        build_data["force_include"] |= {str(self.scratch / path): str(path) for path in made}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Leave nothing behind."""
        if scratch := getattr(self, "scratch", None):
            shutil.rmtree(scratch, ignore_errors=True)


def _is_wanted() -> bool:
    compiler = os.environ.get("CC") or (sysconfig.get_config_var("CC") or "cc").split()[0]
    return WANTED == "1" or (WANTED != "0" and shutil.which(compiler.split()[0]) is not None)


def compile_into(scratch: Path) -> list[Path]:
    """Compile a copy of the package in `scratch`. Returns what came new, relative to it.

    Raises CalledProcessError, with what the compilers said.
    """
    ignored = shutil.ignore_patterns("__pycache__", "*.so")
    shutil.copytree(ROOT / "processor" / PACKAGE, scratch / PACKAGE, ignore=ignored)
    there = set(scratch.rglob("*"))
    # The package names Fence and connect for type checkers. The compiler need not read them and their libraries.
    (scratch / PACKAGE / "__init__.py").write_text("__version__: str\n", "utf-8")
    write_codecs(scratch)
    found = [path for pattern in HOT for path in (scratch / PACKAGE).glob(pattern) if path.name != "__init__.py"]
    paths = sorted(str(path.relative_to(scratch)) for path in found)
    for path in paths:
        source = scratch / path
        source.write_text(prepared(source.read_text("utf-8")), "utf-8")
    (scratch / "setup.py").write_text(_SETUP.format(paths=paths, jobs=os.cpu_count() or 1), "utf-8")
    _run(scratch, "setup.py", "build_ext", "--inplace")
    made = {path for path in (scratch / PACKAGE).rglob("*") if path.suffix in (".py", ".so")} - there
    return sorted(path.relative_to(scratch) for path in made)


def _run(directory: Path, *arguments: str) -> None:
    # mypy takes its settings from a file that it finds; ours is of the checkout.
    command = [sys.executable, *arguments]
    subprocess.run(command, cwd=directory, check=True, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


# ---- what is done to the source ---------------------------------------------------------------------------------


def write_codecs(scratch: Path) -> None:
    """Write the text of each codec as a module of the copy in `scratch`."""
    sys.path.insert(0, str(ROOT / "processor"))
    from epochfence.wire.data_files import earlier_schema_names, schema_names
    from epochfence.wire.own_codecs import WRITTEN, appending_source, decoder_source

    folder = scratch.joinpath(*WRITTEN.split("."))
    folder.mkdir()
    (folder / "__init__.py").write_text('"""The codecs of our schemas, as wire/own_codecs.py writes them."""\n')
    for schema in (*schema_names(), *earlier_schema_names()):
        for maker in (decoder_source, appending_source):
            source = maker(schema)
            text = f"{_header(schema, maker.__name__, source.globals)}\n{source.text()}"
            (folder / f"{source.name}.py").write_text(text, "utf-8")


def _header(schema: str, maker: str, named: dict[str, Any]) -> str:
    """Imports and constants for all that a codec's text names."""
    from epochfence.wire.schemas import CLASSES, ENUMS

    lines = [f"\nfrom epochfence.wire.own_codecs import {maker}", "from typing import Any"]
    types = {**ENUMS, **CLASSES}
    lines += [f"from {kind.__module__} import {kind.__name__} as {name}" for name, kind in types.items()]
    lines.append(f'NAMED = {maker}("{schema}").globals')
    for name, value in named.items():
        if name in types or name == "__builtins__":
            continue
        if name == "BytesWriter":  # it does not say itself where it is from
            lines.append("from librt.strings import BytesWriter as BytesWriter")
            continue
        if (getattr(value, "__module__", None) or "").startswith("epochfence."):
            lines.append(f"from {value.__module__} import {value.__name__} as {name}")
        else:
            kind = {dict: "dict[Any, bytes]", tuple: "tuple[Any, ...]"}.get(type(value), "Any")
            lines.append(f'{name}: {kind} = NAMED["{name}"]')
    return "\n".join(lines)


def prepared(source: str) -> str:
    """The source with constructors written out and final constants; every line stays where it is."""
    lines = _CONSTANT.sub(_final, source).split("\n")
    body = ast.parse(source).body
    imports = [node for node in body if isinstance(node, ast.Import | ast.ImportFrom)]
    values = [
        node for node in body if isinstance(node, ast.ClassDef) and _VALUE in map(ast.unparse, node.decorator_list)
    ]
    # What is added goes into blank lines, so that a traceback names the line that a person sees.
    if imports:
        _fill(lines, imports[0].lineno - 1, "from typing import TYPE_CHECKING, Final")
    if values:
        _fill(lines, (imports[-1].end_lineno or 0) + 1, "if TYPE_CHECKING: from mypy_extensions import mypyc_attr")
    for value in values:
        _write_constructor(lines, value)
    return "\n".join(lines)


def _final(constant: "re.Match[str]") -> str:
    name, annotation = constant.groups()
    return f"{name}: Final[{annotation}] = " if annotation else f"{name}: Final = "


def _write_constructor(lines: list[str], kind: ast.ClassDef) -> None:
    fields = [node for node in kind.body if isinstance(node, ast.AnnAssign)]
    names = [ast.unparse(field.target) for field in fields]
    arguments = ", ".join(map(_argument, fields))
    body = "; ".join(map(_assignment, fields))
    remade = f"{kind.name}, ({', '.join(f'self.{name}' for name in names)},)"
    _fill(lines, kind.decorator_list[0].lineno - 1, "@mypyc_attr(acyclic=True)")
    # For copy and pickle: a compiled class has no state that they would find.
    _fill(lines, fields[0].lineno - 1, f"    def __reduce__(self) -> tuple[object, ...]: return {remade}")
    _fill(lines, (kind.end_lineno or 0) + 1, f"    def __init__(self, {arguments}) -> None: {body}")
    for number in range(kind.decorator_list[0].lineno, kind.lineno):
        lines[number - 1] = lines[number - 1].replace(_VALUE, "dataclass(slots=True, init=False)")


def _argument(field: ast.AnnAssign) -> str:
    if _made_anew(field):
        return f"{ast.unparse(field.target)}: {ast.unparse(field.annotation)} | None = None"
    return ast.unparse(field)


def _assignment(field: ast.AnnAssign) -> str:
    name = ast.unparse(field.target)
    maker = _made_anew(field)
    return f"self.{name} = {maker}() if {name} is None else {name}" if maker else f"self.{name} = {name}"


def _made_anew(field: ast.AnnAssign) -> str | None:
    """What makes the default of a field with `field(default_factory=...)`."""
    if not isinstance(field.value, ast.Call):
        return None
    return next(ast.unparse(named.value) for named in field.value.keywords if named.arg == "default_factory")


def _fill(lines: list[str], number: int, text: str) -> None:
    """Write into a blank line, by its number from 1."""
    assert not lines[number - 1], f"line {number} is not blank: {lines[number - 1]}"
    lines[number - 1] = text
