"""Compiles the hot path to machine code while a wheel is built. That makes it several times as fast.

docs/reference/performance.md measures the gain, under "Scale".

mypyc compiles typed Python. HOT names the files: they handle each record between its fetch and its decision. The wheel
has the Python files too, and Python prefers the machine code.

The files are compiled as they are. The build only adds the codecs: wire/bundled_codecs.py makes each of them as text
from a schema and runs it, and here the same text becomes a module.

Three things keep a compiled file fast. Its constants are `Final`, so they need no lookup. A value that is made for each
record has its constructor written out, as protocol/values.py explains. And it avoids what runs in the interpreter even
then, such as the constructor of a NamedTuple and the `value` of an enum.

With `EPOCHFENCE_COMPILE=0` nothing is compiled. With `1` the build fails if it cannot compile. Without it, it compiles
if there is a C compiler. An editable install is never compiled.
"""

import os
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
    "log/doubt_resolutions.py",
    "log/rejections.py",
    "log/repeated_undos.py",
    "log/running_hash.py",
    "engine/closed_calls_in_memory.py",
    "engine/merge.py",
    "engine/table_catch_up.py",
    "engine/closed_calls_on_disk.py",
    "engine/table_topic.py",
    "engine/table_writing.py",
    "engine/task.py",
    "engine/timeout_gate.py",
    "engine/watchdog.py",
    "engine/kafka/end_tracker.py",
    "engine/kafka/fetching.py",
    "engine/kafka/read_probe.py",
    "engine/kafka/transactions.py",
    "engine/process/call_counts.py",
    # What a log in a file does to each event.
    "engine/file/partition.py",
    "log/file/messages.py",
    # What an audit does to each of millions of decisions.
    "log/file/packs.py",
    "log/kafka/reader.py",
    "log/replay/*.py",
    "log/sealed_range.py",
    "audit/verification/verifier.py",
    "audit/verification/inputs.py",
    "audit/verification/checkpoints.py",
    "audit/verification/replay.py",
    "audit/verification/replay_filter.py",
    "audit/verification/final_checks.py",
    "audit/verification/partition.py",
    "audit/verification/snapshots.py",
    "audit/verification/call_rules.py",
    "audit/verification/table.py",
    "audit/archive.py",
    "audit/export_datums.py",
    "audit/missing_data.py",
    "audit/unreplayable_calls.py",
    # What the publisher does to each decision.
    "log/sealed_records.py",
    "operations/publishing/decision_batches.py",
    "operations/publishing/decision_records.py",
    # What it does to each call's outcome.
    "stories/call_fold.py",
    "stories/late_effects.py",
    "stories/resolutions.py",
    "stories/states.py",
    "stories/narrative.py",
    "operations/publishing/store_updater.py",
    "operations/publishing/summary_table.py",
    "operations/publishing/choice.py",
    "operations/publishing/records.py",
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
    extension.extra_compile_args = [*extension.extra_compile_args, "-fno-plt"]  # calls into CPython without a detour
setup(name="hot", ext_modules=hot, cmdclass=dict(build_ext=AtOnce))
"""


class CompiledHotPath(BuildHookInterface[Any]):
    """Hatchling's hook: puts the machine code into a wheel."""

    def dependencies(self) -> list[str]:
        """What the build needs beside hatchling: the compiler, and what the codecs' makers import."""
        # Before 2.2, compiled code never frees the left side of `bytes + bytes` (mypyc/mypyc#1192).
        needs = ["mypy[mypyc]>=2.2", "fastavro>=1.9", "librt>=0.17", "mypy-extensions>=1.0"]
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
    (scratch / "setup.py").write_text(_SETUP.format(paths=paths, jobs=os.cpu_count() or 1), "utf-8")
    _run(scratch, "setup.py", "build_ext", "--inplace")
    made = {path for path in (scratch / PACKAGE).rglob("*") if path.suffix in (".py", ".so")} - there
    return sorted(path.relative_to(scratch) for path in made)


def _run(directory: Path, *arguments: str) -> None:
    # mypy takes its settings from a file that it finds; ours is of the checkout.
    command = [sys.executable, *arguments]
    subprocess.run(command, cwd=directory, check=True, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


# ---- the codecs -------------------------------------------------------------------------------------------------


def write_codecs(scratch: Path) -> None:
    """Write the text of each codec as a module of the copy in `scratch`."""
    sys.path.insert(0, str(ROOT / "processor"))
    from epochfence.wire.bundled_codecs import PRECOMPILED_PACKAGE, generate_appending_source, generate_decoder_source
    from epochfence.wire.data_files import legacy_schema_names, schema_names

    folder = scratch.joinpath(*PRECOMPILED_PACKAGE.split("."))
    folder.mkdir()
    (folder / "__init__.py").write_text('"""The codecs of our schemas, as wire/bundled_codecs.py writes them."""\n')
    for schema in (*schema_names(), *legacy_schema_names()):
        for maker in (generate_decoder_source, generate_appending_source):
            source = maker(schema)
            text = f"{_header(schema, maker.__name__, source.globals)}\n{source.render()}"
            (folder / f"{source.name}.py").write_text(text, "utf-8")


def _header(schema: str, maker: str, named: dict[str, Any]) -> str:
    """Imports and constants for all that a codec's text names."""
    from epochfence.wire.schemas import CLASSES, ENUMS

    lines = [f"\nfrom epochfence.wire.bundled_codecs import {maker}", "from typing import Any, Final"]
    types = {**ENUMS, **CLASSES}
    lines += [f"from {kind.__module__} import {kind.__name__} as {name}" for name, kind in types.items()]
    lines.append(f'NAMED: Final = {maker}("{schema}").globals')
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
            lines.append(f'{name}: Final[{kind}] = NAMED["{name}"]')
    return "\n".join(lines)
