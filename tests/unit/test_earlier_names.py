"""A program that was written for an earlier release finds every module and name that it may import."""

import inspect
import runpy
import subprocess
import sys
from enum import EnumType
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from unittest import mock

import pytest

import epochfence
from epochfence.compat.former_names import FORMER_NAMES, get_former_names
from epochfence.compat.import_paths import ELSEWHERE, MOVED, RENAMED, SPLIT_OFF

pytestmark = pytest.mark.filterwarnings("ignore:epochfence.*:DeprecationWarning")

RELEASES = Path(__file__).parents[1] / "releases"


def lines_of(pattern: str) -> list[str]:
    """The lines of these files of all releases, each line once."""
    return sorted({line for path in RELEASES.glob(pattern) for line in path.read_text("utf-8").splitlines()})


NAMES: dict[str, set[str]] = {}
"""Module -> its public names. A release offers its public API and the names that its manual showed."""
for _module, _names in (line.split(": ", 1) for line in lines_of("names_of_*.txt")):
    NAMES.setdefault(_module, set()).update(_names.split())

SIGNATURES = lines_of("signatures.txt")
"""`NAME(PARAMETERS)` for functions, classes and methods, `NAME` for attributes. `=` is a default, and the parameters
after `*` are given by name."""


def test_every_released_import_path_is_there() -> None:
    missing = [module for module in lines_of("modules_of_*.txt") if not find_spec(module)]
    assert not missing, "give each a row in epochfence/compat/import_paths.py"


def test_every_public_name_is_there() -> None:
    missing = [
        f"{module}.{name}" for module in NAMES for name in NAMES[module] if not hasattr(import_module(module), name)
    ]
    assert not missing, "give each a row in epochfence/compat/import_paths.py"


def is_field_of_dataclass(module, path):
    """Only with slots or a default is such a field also an attribute of its class."""
    owner, _, name = path.rpartition(".")
    return bool(owner) and name in getattr(attrgetter(owner)(module), "__dataclass_fields__", ())


def test_every_released_call_still_fits() -> None:
    misfits = {}
    for earlier in SIGNATURES:
        try:
            check_call_fits(earlier)
        except (AssertionError, AttributeError, TypeError) as error:
            misfits[earlier] = repr(error)
    assert SIGNATURES
    assert misfits == {}


def check_call_fits(earlier: str) -> None:
    """By position and by name, with all parameters and with only those that were required."""
    name, _, parameters = earlier.rstrip(")").partition("(")
    module = max((each for each in NAMES if name.startswith(f"{each}.")), key=len)
    path = name.removeprefix(f"{module}.")
    if "(" not in earlier and is_field_of_dataclass(import_module(module), path):
        return
    found = attrgetter(path)(import_module(module))
    if "(" not in earlier or inspect.isabstract(found):
        return
    if isinstance(found, EnumType):  # its signature is Python's own, and differs between versions
        assert [found(member.value) for member in found] == list(found)
        return
    by_position, _, by_name = parameters.partition("*, ")
    positions, names = (
        [each for each in part.split(", ") if each and not each.startswith("*")] for part in (by_position, by_name)
    )
    accepts = inspect.signature(found)
    is_method = inspect.isfunction(found) and next(iter(accepts.parameters), "") == "self"
    itself = [None] if is_method else []
    bound = accepts.bind(*itself, *positions, **{each.rstrip("="): None for each in names})
    assert list(bound.arguments)[len(itself) :][: len(positions)] == [each.rstrip("=") for each in positions]
    accepts.bind(*itself, **dict.fromkeys(each for each in (*positions, *names) if not each.endswith("=")))


def test_a_module_has_its_earlier_name_too() -> None:
    code = "from epochfence.audit.reporting import make_report; from epochfence import audit; import epochfence.log;"
    code += "assert make_report is audit.make_report; epochfence.log.Log().info('said')"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_name_that_no_module_ever_had_is_none_now() -> None:
    with pytest.raises(ImportError):
        import_module("epochfence.audit.reportings")
    with pytest.raises(AttributeError):
        _ = import_module("epochfence.audit.reporting").nothing_of_that_name


def test_every_earlier_name_leads_to_a_module_of_today() -> None:
    specs = {today: find_spec(f"epochfence.{today}") for today in {*MOVED.values(), *ELSEWHERE.values()}}
    assert [today for today, spec in specs.items() if spec is None or not spec.has_location] == []


def test_a_star_import_of_an_earlier_module_gives_its_names() -> None:
    names = {}
    exec("from epochfence.clients.connection import *", names)
    assert names["Connection"] is import_module("epochfence.clients").Connection


def test_a_patch_of_an_earlier_module_reaches_the_code(monkeypatch) -> None:
    today = import_module("epochfence.clients.connections.opening")
    before = today.run_in_thread
    with monkeypatch.context() as patch:
        patch.setattr("epochfence.clients.log_connection.run_in_thread", "patched")
        assert today.run_in_thread == "patched"
    assert today.run_in_thread is before
    with mock.patch("epochfence.clients.log_connection.run_in_thread", "patched"):
        assert today.run_in_thread == "patched"
    assert today.run_in_thread is before


def test_an_earlier_module_runs_with_python_m(monkeypatch, capsys) -> None:
    """A proxy of release 0.2.0 that is running during an upgrade starts its keeper by the earlier name."""
    monkeypatch.setitem(MOVED, "earlier_main", "__main__")
    monkeypatch.setattr(sys, "argv", ["epochfence", "--version"])
    with pytest.raises(SystemExit):
        runpy.run_module("epochfence.earlier_main", run_name="__main__")
    assert epochfence.__version__ in capsys.readouterr().out


def test_each_renamed_value_has_its_earlier_name_too() -> None:
    def is_the_same(earlier: str) -> bool:
        module, _, name = earlier.rpartition(".")
        today = import_module(f"epochfence.{ELSEWHERE.get(earlier, MOVED[module])}")
        return getattr(import_module(f"epochfence.{module}"), name) is attrgetter(RENAMED[earlier])(today)

    assert [earlier for earlier in RENAMED if not is_the_same(earlier)] == []


@pytest.mark.parametrize("path", FORMER_NAMES)
def test_each_former_name_resolves_through_an_old_path(path: str) -> None:
    module = import_module(f"epochfence.{path}")
    for former, current in get_former_names(module).items():
        old_paths = [old for old, new in MOVED.items() if ELSEWHERE.get(f"{old}.{former}", new) == path]
        assert old_paths, f"no old path leads to {former}"
        for old_path in old_paths:
            assert getattr(import_module(f"epochfence.{old_path}"), former) is attrgetter(current)(module), old_path


def test_a_module_that_has_stayed_has_ordinary_aliases_for_its_earlier_names() -> None:
    for path, earlier, today in map(str.split, (RELEASES / "aliases.txt").read_text("utf-8").splitlines()):
        names = vars(import_module(f"epochfence.{path}"))
        assert names[earlier] is names[today], path


@pytest.mark.parametrize("path", SPLIT_OFF)
def test_a_module_that_was_split_has_its_earlier_names_too(path: str) -> None:
    names = {}
    exec(f"from epochfence.{path} import *", names)
    for name, new_path in SPLIT_OFF[path].items():
        assert names[name] is getattr(import_module(f"epochfence.{new_path}"), name)
    assert not hasattr(import_module(f"epochfence.{path}"), "nothing_of_that_name")


def test_no_finder_comes_before_those_of_the_program() -> None:
    code = "import sys; before = sys.meta_path[:]; import epochfence; assert sys.meta_path[:-1] == before"
    subprocess.run([sys.executable, "-c", code], check=True)


LEGACY_ALIASES = {
    "audit.archive": "Gap",
    "audit.verify": "End",
    "clients.connections.interface": "KnowsArchive KnowsRetention ListsCalls LooksBack ReadsNearby SkipsFinishedCalls",
    "clients.function_runner": """End FunctionEnd FunctionOutcome NoEffect OfLoop Said ToolFunction ToolRun as_bytes
        as_payload call_function end_of raise_if_ours run_tool warn_of_outcome""",
    "clients.round_trip": "again_and_again pauses_s",
    "engine.kafka.transactions": "AbortedError",
    "engine.task": "Committed",
    "log": "Log PrintableLines",
    "operations.doctor_open_transactions": "Quota security_of",
    "protocol.fold": "Answer",
    "protocol.ledgers": "Ledger Said",
    "protocol.partition": "Ended",
    # Types that the public API returns. A pickle stores their names.
    "agents.history.rules": "AskedCall",
    "audit.report": "CallName Late NotFinal Noted Slow",
    "audit.what_if": "Differing Judgement LoggedEnd",
    "log.interface": "TopicFacts",
    "protocol.conventions.finishing": "FinishedBy",
    "protocol.conventions.ledgers.turns": "TurnReceipt",
}


@pytest.mark.parametrize("path", LEGACY_ALIASES)
def test_aliases_kept_for_earlier_releases_import_from_the_same_module(path: str) -> None:
    module = import_module(f"epochfence.{path}")
    assert [name for name in LEGACY_ALIASES[path].split() if not hasattr(module, name)] == []


def test_only_an_earlier_path_warns_at_the_line_that_uses_it() -> None:
    code = "import epochfence.clock\nfrom epochfence.demo.story import DemoCall\nfrom epochfence.demo.story import Call"
    ran = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    assert [line for line in ran.stderr.splitlines() if "Warning" in line] == [
        "<string>:1: DeprecationWarning: epochfence.clock has moved to epochfence.system.clock",
    ]
