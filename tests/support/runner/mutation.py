"""The mutation score of `protocol/`, by mutmut, in a copy of the tree.

    python -m tests.support.runner.mutation [MUTANT...]

With names (`epochfence.protocol.fold.x_match_row*`) only those are run. Everything lies under build/mutation, with an
environment of its own: mutmut's requirements are not the project's. It takes ten minutes or more on two cores, at a low
priority. The exit code is 1 when a mutant survives that `EXPLAINED` does not name.
"""

import re
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
BUILD = ROOT / "build" / "mutation"
COPY, PYTHON = BUILD / "copy", BUILD / "venv" / "bin" / "python"
MUTMUT = "mutmut==3.8.1"
TESTS = (
    "tests/processor/unit/protocol/test_fold_rows.py",
    "tests/processor/unit/protocol/test_fold_vectors.py",
    "tests/processor/unit/protocol/test_records.py",
    "tests/processor/unit/protocol/test_admission.py",
    "tests/processor/unit/protocol/test_partition.py",
    "tests/processor/unit/protocol/test_invariants.py",
    "tests/processor/unit/protocol/test_documented_table.py",
    "tests/processor/unit/protocol/test_ledger_rows.py",
    "tests/processor/unit/protocol/test_keeping.py",
)
"""Those that hold the protocol and take seconds: mutmut runs for each mutant the ones that reach it."""
# mutmut knows a source root by the name of src.
CONFIGURATION = f"""
[tool.mutmut]
source_paths = ["src"]
only_mutate = ["src/epochfence/protocol/*"]
also_copy = ["schemas", "docs"]
pytest_add_cli_args_test_selection = {list(TESTS)}
pytest_add_cli_args = ["-p", "no:cacheprovider"]
"""

_RECORDS, _FOLD = "epochfence.protocol.records.", "epochfence.protocol.fold."
_NOT_READ = "the ToolCall that it makes up has an event_id, a source and a time, which the record does not keep"
_SAME_ANSWER = "_escalate has the arguments that every act of a row has, and looks at the record only"
_SAID_NEVER = "the text of an assertion that nothing can reach"
EXPLAINED = {
    **{f"{_RECORDS}x_call_digest__mutmut_{number}": "big is to_bytes' own default" for number in (6, 13)},
    f"{_FOLD}x__require_incarnation__mutmut_2": _SAID_NEVER,
    f"{_FOLD}x__require_incarnation__mutmut_3": _SAID_NEVER,
    f"{_FOLD}x_match_row__mutmut_44": _SAID_NEVER,
    f"{_FOLD}x_match_row__mutmut_45": _SAID_NEVER,
    "epochfence.protocol.partition.xǁPartitionǁ_observe_timestamp__mutmut_3": "the same timestamp is written again",
    **{f"{_RECORDS}x_cancelled__mutmut_{number}": _NOT_READ for number in (2, 11, 12, 25, 31)},
    **{f"{_FOLD}x__retry_compensation__mutmut_{number}": _SAME_ANSWER for number in (3, 4, 5)},
    "epochfence.protocol.partition.xǁPartitionǁabort__mutmut_4": (
        "a call that is new in a transaction cannot be forgotten in it, so it is always there to be taken back"
    ),
}
"""Survivors by their names, and why nothing can notice them."""


def main() -> int:
    """Make what is missing, run, and tell."""
    _environment()
    _copy()
    names = sys.argv[1:]
    command = ["nice", "-n", "15", str(PYTHON), "-m", "mutmut", "run", "--max-children", "2", *names]
    with (BUILD / "log").open("wb") as log:
        subprocess.run(command, cwd=COPY, stdout=log, stderr=subprocess.STDOUT, check=True)
    return told(_mutmut("results", "--all", "true").splitlines())


def told(results: Iterable[str]) -> int:
    """Print the score and what survived. Returns the exit code."""
    verdicts = dict(re.findall(r"^\s*(\S+): (.+)$", "\n".join(results), re.MULTILINE))
    ran = {name: verdict for name, verdict in verdicts.items() if verdict != "not checked"}
    survived = [name for name, verdict in ran.items() if verdict not in ("killed", "timeout", "caught by type check")]
    unexplained = [name for name in survived if name not in EXPLAINED]
    for name in unexplained:
        print(f"{name}: {ran[name]}\n{_difference(name)}")
    killed = len(ran) - len(survived)
    print(
        f"{len(ran)} mutants, {killed} killed, {len(survived) - len(unexplained)} explained, {len(unexplained)} survive"
    )
    return int(bool(unexplained) or not ran)


def _difference(name: str) -> str:
    lines = _mutmut("show", name).splitlines()
    return "\n".join(f"    {line}" for line in lines if re.match(r"[-+](?![-+]{2})", line))


def _mutmut(*arguments: str) -> str:
    command = [str(PYTHON), "-m", "mutmut", *arguments]
    return subprocess.run(command, cwd=COPY, capture_output=True, text=True, check=True).stdout


def _environment() -> None:
    if PYTHON.exists():
        return
    BUILD.mkdir(parents=True, exist_ok=True)
    venv.create(BUILD / "venv", with_pip=True)
    wanted = [MUTMUT, "pytest", "pytest-timeout", "avro", "hypothesis", "--editable", str(ROOT)]
    subprocess.run([str(PYTHON), "-m", "pip", "install", "--quiet", *wanted], check=True)


def _copy() -> None:
    shutil.rmtree(COPY, ignore_errors=True)
    unwanted = shutil.ignore_patterns("__pycache__", "*.pyc")
    shutil.copytree(ROOT / "processor" / "epochfence", COPY / "src" / "epochfence", ignore=unwanted)
    for folder in ("tests", "schemas", "docs"):
        shutil.copytree(ROOT / folder, COPY / folder, ignore=unwanted)
    for folder in ("schemas", "topics"):  # where they are in a wheel: a source tree has no src
        shutil.copytree(ROOT / folder, COPY / "src" / "epochfence" / folder)
    project = (ROOT / "pyproject.toml").read_text("utf-8").replace('["processor", "."]', '["src", "."]')
    (COPY / "pyproject.toml").write_text(project + CONFIGURATION, "utf-8")


if __name__ == "__main__":
    sys.exit(main())
