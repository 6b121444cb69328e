"""Checks of the repository: imports, the public API, schemas and packaging. pyproject.toml has the layers."""

import ast
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from graphlib import TopologicalSorter
from importlib import import_module
from pathlib import Path
from typing import Any

import avro.schema
import fastavro
import pytest
import typer

from epochfence.cli.main import COMMAND_GROUPS
from epochfence.public import PUBLIC_API
from epochfence.testing.brokers import skip_or_fail
from tests.support.runner.suites import PARTS, SUITES

REPOSITORY = Path(__file__).parents[4]
PACKAGE = REPOSITORY / "processor" / "epochfence"
MODULES = sorted(PACKAGE.rglob("*.py"))
SCHEMAS = sorted((REPOSITORY / "schemas").glob("*.avsc"))
VERB_MODULES = sorted(path for path in (PACKAGE / "cli").glob("*.py") if path.stem != "main" and path.stem[0] != "_")

# What each may import from outside the standard library. Packages that are not named: nothing.
THIRD_PARTY = {
    "text": {"webencodings"},
    "logger": {"structlog"},
    "settings": {"pydantic", "pydantic_core"},
    "settings_advice": {"pydantic", "pydantic_core"},
    # confluent_kafka: murmur2, and the client of a registry. librt, mypy_extensions: of machine code.
    "wire": {"fastavro", "confluent_kafka", "librt", "mypy_extensions"},
    "log": {"confluent_kafka", "kafka", "librt", "pydantic", "yaml", "zstandard"},
    # kafka: the requests about transactions that librdkafka has not.
    "broker": {"confluent_kafka", "kafka"},
    # rocksdict: only where a table is larger than memory (`epochfence[store]`).
    "engine": {"confluent_kafka", "prometheus_client", "rocksdict", "librt", "mypy_extensions"},
    # obstore: only for a backup in a bucket (`epochfence[backup]`). botocore: only with AWS_PROFILE.
    "audit": {"botocore", "jinja2", "markupsafe", "obstore", "pydantic"},
    # sqlalchemy: only where a user's database is (`epochfence[sql]`).
    # faust: in its own module (`epochfence[faust]`), which nothing here imports.
    # pydantic: users' models as arguments and answers.
    # cryptography: only with a keyring (`epochfence[encryption]`).
    "clients": {"aiokafka", "confluent_kafka", "cryptography", "faust", "pydantic", "pydantic_core", "sqlalchemy"},
    # The frameworks: each in the adapter of its name, and brought by the extra of its name.
    "agents": {
        "agents",
        "fastmcp",
        "fastmcp_tasks",
        "google",
        "langchain",
        "langchain_core",
        "langgraph",
        "mcp",
        "mcp_types",
        "openai",
        "prometheus_client",
        "pydantic",
        "pydantic_ai",
    },
    "calls": {"pydantic", "pydantic_core"},
    # pydantic: the config of `epochfence mcp`. The others: only for HTTP (`epochfence[mcp-http]`).
    "mcp_proxy": {"httpx2", "mcp", "mcp_types", "pydantic", "starlette", "uvicorn"},
    "audit.console": {"starlette", "uvicorn"},
    # kafka: as in broker.
    # yaml: the resources of Strimzi. fastavro, pydantic: the records and the store of `publish`.
    "operations": {"confluent_kafka", "fastavro", "kafka", "prometheus_client", "pydantic", "pydantic_core", "yaml"},
    "serving": {"aiohttp", "fastapi", "prometheus_client", "pydantic", "sqlalchemy", "starlette", "uvicorn"},
    "demo": {"confluent_kafka", "rich"},
    # testcontainers: only where a test asks for a container (`epochfence[testing]`).
    "testing": {"pytest", "testcontainers"},
    "cli": {"confluent_kafka", "rich", "typer"},
}
# The protocol has no clock, chance, log, file or socket: it gets nothing from which to take one.
PROTOCOL_STANDARD_LIBRARY = {
    "collections",
    "collections.abc",
    "dataclasses",
    "enum",
    "functools",
    "hashlib",
    "heapq",
    "itertools",
    "operator",
    "struct",
    "typing",
}
# These read the world, write to it, or (hash, id) differ from one process to the next.
PROTOCOL_FORBIDDEN_CALLS = {"open", "print", "input", "exec", "eval", "__import__", "hash", "id"}
# The copy of a record is made from its own field list, on the hot path.
PROTOCOL_EXCEPTIONS = {"records.py": {"exec"}}


def package_of(path: Path) -> str:
    """The layer of a file."""
    parts = path.relative_to(PACKAGE).parts
    if parts[:2] == ("audit", "console"):
        return "audit.console"
    return parts[0].removesuffix(".py")


def name_of(path: Path) -> str:
    return str(path.relative_to(REPOSITORY))


@cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text("utf-8"))


@cache
def import_statements_of(path: Path) -> list[ast.Import | ast.ImportFrom]:
    return [node for node in ast.walk(tree_of(path)) if isinstance(node, ast.Import | ast.ImportFrom)]


@cache
def imports_of(path: Path) -> frozenset[str]:
    """Every module that is imported anywhere in a file, in functions and under TYPE_CHECKING too."""
    return frozenset(_imports_of(path))


def _imports_of(path: Path) -> Iterator[str]:
    for node in import_statements_of(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{name_of(path)}:{node.lineno}: a relative import"
            assert node.module
            yield node.module
            if node.module == "epochfence":  # from epochfence import errors
                yield from (f"epochfence.{alias.name}" for alias in node.names)


def list_offenders(paths: Iterable[Path], find_forbidden: Callable[[Path], set[str]]) -> dict[str, set[str]]:
    return {name_of(path): found for path in paths if (found := find_forbidden(path))}


def module_of(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")


def test_no_modules_import_each_other_in_a_circle() -> None:
    """Imports in functions and for type checkers count too."""
    modules = set(map(module_of, MODULES))
    graph = {module_of(path): set(own_imports_of(path, modules)) for path in MODULES}
    TopologicalSorter(graph).prepare()  # its CycleError names the circle


def own_imports_of(path: Path, modules: set[str]) -> Iterator[str]:
    for node in import_statements_of(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in modules)
        elif isinstance(node, ast.ImportFrom) and node.module in modules:
            below = (f"{node.module}.{alias.name}" for alias in node.names)
            yield from (name if name in modules else node.module for name in below)


def test_only_the_readers_of_the_log_use_the_seal() -> None:
    """Other code takes its decisions from one of these readers."""
    users = {module_of(path) for path in MODULES if re.search(r"import .*\bSeal\b", path.read_text("utf-8"))}
    assert {module.removeprefix("epochfence.") for module in users} == {
        "log.sealed_records",  # follows several partitions
        "log.gap_watch",  # examines the seal of one of these readers
        "log.sealed_range",  # reads a range of one partition
        "log.snapshots",  # searches backwards for the last snapshot that counts
        "log.replay.sealed_runs",  # decodes each decision, and also gives the void ones
        "engine.decisions_topic",  # searches backwards for the last checkpoint
        "operations.backing_up.consistent_ends",  # the same, but never reads past a stable offset
        "operations.backing_up.copying",  # copies void decisions too, and checks that the others continue its head
        "clients.faust_progress",  # Faust fetches the records
        "simulation.seal_model",  # checks the rule itself
    }


def test_the_ground_floor_of_the_engine_says_what_to_do_without_kafka() -> None:
    above = ("confluent_kafka", "epochfence.engine.kafka", "epochfence.engine.process", "epochfence.engine.file")

    def find_forbidden(path: Path) -> set[str]:
        return {module for module in imports_of(path) if module.startswith(above)}

    assert list_offenders((PACKAGE / "engine").glob("*.py"), find_forbidden) == {}


def test_third_party_imports_are_the_allowed_ones() -> None:
    def find_forbidden(path: Path) -> set[str]:
        tops = {module.split(".")[0] for module in imports_of(path)} - {"epochfence"}
        third_party = tops - sys.stdlib_module_names - {"annotationlib"}  # in the standard library since Python 3.14
        return third_party - THIRD_PARTY.get(package_of(path), set())

    assert list_offenders(MODULES, find_forbidden) == {}


@pytest.mark.parametrize("path", sorted((PACKAGE / "protocol").rglob("*.py")), ids=name_of)
def test_the_protocol_cannot_reach_a_clock_chance_or_the_world(path: Path) -> None:
    outside = {module for module in imports_of(path) if not module.startswith("epochfence")}
    assert outside <= PROTOCOL_STANDARD_LIBRARY
    assert all(module.startswith("epochfence.protocol") for module in imports_of(path) - outside)
    calls = [node.func for node in ast.walk(tree_of(path)) if isinstance(node, ast.Call)]
    names = {called.id for called in calls if isinstance(called, ast.Name)}
    assert names & PROTOCOL_FORBIDDEN_CALLS <= PROTOCOL_EXCEPTIONS.get(path.name, set())


# The public API. tests/tools/unit/public_api/test_public_api.py imports its names.


def exports_of(path: Path) -> set[str]:
    assignments = [node for node in tree_of(path).body if isinstance(node, ast.Assign)]
    lists = [node.value for node in assignments if ast.unparse(node.targets[0]) == "__all__"]
    return {name for names in lists for name in ast.literal_eval(names)}


@pytest.mark.parametrize("path", [path for path in MODULES if module_of(path) in PUBLIC_API], ids=name_of)
def test_the_list_of_the_public_api_has_each_export(path: Path) -> None:
    assert exports_of(path) <= set(PUBLIC_API[module_of(path)].split()), "add the name to epochfence/public.py"


# The command line.


def commands(command: Any, words: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    """Every command below `command` that does something, with the words that call it."""
    if not hasattr(command, "list_commands"):
        yield " ".join(words), command
    else:
        for name in command.list_commands(None):
            yield from commands(command.get_command(None, name), (*words, name))


def test_one_module_a_verb() -> None:
    assert sorted(path.stem for path in VERB_MODULES) == sorted(
        verb for verbs in COMMAND_GROUPS.values() for verb in verbs
    )


@pytest.mark.parametrize("path", VERB_MODULES, ids=name_of)
def test_a_verb_has_help_with_an_example_that_calls_it(path: Path) -> None:
    app = typer.Typer(callback=lambda: None)  # with a callback, one verb alone is still called by its name
    import_module(f"epochfence.cli.{path.stem}").register(app)
    registered = list(commands(typer.main.get_command(app), ("epochfence",)))
    assert all(words.split()[1] == path.stem for words, _ in registered)
    for words, command in registered:
        said = " ".join(f"{command.help or ''} {command.epilog or ''}".split())
        assert "Example" in said, words
        assert words in said.split("Example", 1)[1]


# The schemas.


def named_types(schema: Any) -> Iterator[dict[str, Any]]:
    """Every record, enum and fixed that is defined in a schema, the outermost first."""
    if isinstance(schema, list):
        for branch in schema:
            yield from named_types(branch)
    elif isinstance(schema, dict):
        if schema["type"] in ("record", "enum", "fixed"):
            yield schema
        for field in schema.get("fields", []):
            yield from named_types(field["type"])
        if schema["type"] == "array":
            yield from named_types(schema["items"])
        elif isinstance(schema["type"], dict | list):
            yield from named_types(schema["type"])


every_schema = pytest.mark.parametrize("path", SCHEMAS, ids=lambda path: path.stem)


@every_schema
def test_a_schema_parses_alone_with_both_implementations(path: Path) -> None:
    text = path.read_text("utf-8")
    avro.schema.parse(text)
    fastavro.parse_schema(json.loads(text))


@every_schema
def test_a_schema_documents_every_type_and_field(path: Path) -> None:
    bare = []
    for named in named_types(json.loads(path.read_text("utf-8"))):
        bare += [named["name"]] if not named.get("doc") else []
        bare += [f"{named['name']}.{field['name']}" for field in named.get("fields", []) if not field.get("doc")]
    assert not bare


@every_schema
def test_an_enum_has_a_default_for_readers_older_than_its_writer(path: Path) -> None:
    enums = [named for named in named_types(json.loads(path.read_text("utf-8"))) if named["type"] == "enum"]
    for enum in enums:
        assert enum["symbols"][-1] == "UNRECOGNIZED"
        assert enum["symbols"].count("UNRECOGNIZED") == 1
        assert enum.get("default") == "UNRECOGNIZED"


@every_schema
def test_a_schema_has_no_union_of_records(path: Path) -> None:
    def unions(node: Any) -> Iterator[list[Any]]:
        if isinstance(node, list):
            yield node
        if isinstance(node, dict):
            for field in node.get("fields", []):
                yield from unions(field["type"])
            for inner in (node.get("items"), node["type"]):
                if isinstance(inner, dict | list):
                    yield from unions(inner)

    for union in unions(json.loads(path.read_text("utf-8"))):
        assert len(union) == 2
        assert union[0] == "null"


def test_a_type_that_stands_in_several_schemas_is_the_same_in_all() -> None:
    """checkpoint.avsc is nested in decision.avsc, Status is in two: one name, one definition, docs and all."""
    seen: dict[str, dict[str, Any]] = {}
    repeated = set()
    for path in SCHEMAS:
        for named in named_types(json.loads(path.read_text("utf-8"))):
            definition = {key: value for key, value in named.items() if key != "namespace"}
            if named["name"] in seen:
                repeated.add(named["name"])
                assert seen[named["name"]] == definition, f"{named['name']} in {path.name}"
            seen[named["name"]] = definition
    assert {"Checkpoint", "Status"} <= repeated


# The tests.


def test_every_test_belongs_to_a_suite_that_runs() -> None:
    tests = REPOSITORY / "tests"
    in_suites = {path for part in PARTS for suite in SUITES for path in (tests / part / suite).rglob("test_*.py")}
    assert set(tests.rglob("test_*.py")) == in_suites


def test_no_test_file_is_named_after_a_release() -> None:
    assert [name_of(path) for path in (REPOSITORY / "tests").rglob("test_*.py") if re.search(r"_\d", path.stem)] == []


# All files.


def tracked_texts() -> Iterator[tuple[str, str]]:
    listed = subprocess.run(["git", "ls-files"], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    if listed.returncode != 0:
        skip_or_fail("not a git checkout: an sdist has nothing more to say here")
    for name in listed.stdout.splitlines():
        path = REPOSITORY / name
        if path.is_file() and path != Path(__file__):
            yield name, path.read_text("utf-8", errors="replace")


def test_no_path_of_anybodys_machine_is_in_the_repository() -> None:
    # The home of the image's own user is nobody's.
    machine_path = re.compile(r"(?<![\w.])/(?:work|root|Users|home(?!/epochfence\b))/")
    found = [
        f"{name}:{number}"
        for name, text in tracked_texts()
        for number, line in enumerate(text.splitlines(), 1)
        if "/" in line and machine_path.search(line)
    ]
    assert not found


def test_no_text_installs_the_project_from_a_package_index() -> None:
    """The project is on no index. `pip install '.[sql]'` in the checkout works, and `errors.format_install_command`."""
    by_name = re.compile(r"(?i:install|uv add|uvx) +[`'\"]*epochfence(?:\[[^]]*\](?! @)|[`'\"]* *$)", re.MULTILINE)
    assert [name for name, text in tracked_texts() if by_name.search(text)] == []


def test_the_map_of_the_call_runtime_names_each_of_its_modules_once() -> None:
    folder = PACKAGE / "calls"
    subjects = ast.get_docstring(ast.parse((folder / "__init__.py").read_text("utf-8"))).partition("by subject")[2]
    named = [word for names in re.findall(r": ([^.]+)\.", subjects) for word in re.findall(r"\w+", names)]
    modules = [path.stem for path in folder.iterdir() if not path.name.startswith("_")]
    assert sorted(name for name in named if name != "and") == sorted(modules)
