"""`epochfence.public.PUBLIC_API` names what users may import, and the manual teaches nothing else."""

import ast
import inspect
import re
import typing
from importlib import import_module
from pathlib import Path

import pytest

import epochfence
from epochfence.public import PUBLIC_API

ROOT = Path(__file__).parents[4]
TAUGHT = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")), *sorted((ROOT / "examples").rglob("*.py"))]


@pytest.mark.parametrize("module", PUBLIC_API)
def test_each_public_name_exists_and_has_a_docstring(module):
    if module == "epochfence.agents.google_adk":  # its framework has an environment of its own, so the source is read
        tree = ast.parse((ROOT / "processor/epochfence/agents/google_adk.py").read_text("utf-8"))
        told = {node.name for node in tree.body if hasattr(node, "name") and ast.get_docstring(node)}
        assert set(PUBLIC_API[module].split()) <= told
        return
    found = {name: getattr(import_module(module), name) for name in PUBLIC_API[module].split()}
    defined = {name: value for name, value in found.items() if inspect.isclass(value) or inspect.isfunction(value)}
    assert [name for name, value in defined.items() if not value.__doc__] == []


@pytest.mark.parametrize("module", sorted(PUBLIC_API.keys() - {"epochfence.agents.google_adk"}))
def test_the_annotations_of_each_public_function_can_be_evaluated(module):
    values = [getattr(import_module(module), name) for name in PUBLIC_API[module].split()]
    members = [member for kind in filter(inspect.isclass, values) for _, member in inspect.getmembers(kind)]
    for function in [value for value in (*values, *members) if inspect.isfunction(value) or inspect.ismethod(value)]:
        is_public = function.__name__ == "__init__" or not function.__name__.startswith("_")
        if is_public and (getattr(function, "__module__", None) or "").startswith("epochfence"):
            typing.get_type_hints(function)


@pytest.mark.parametrize("path", TAUGHT, ids=lambda path: str(path.relative_to(ROOT)))
def test_pages_and_examples_import_only_public_names(path):
    statements = re.findall(r"^ *(from epochfence\S* import (?:\([^)]*\)|.*))", path.read_text("utf-8"), re.MULTILINE)
    imports = [ast.parse(statement).body[0] for statement in statements]
    imported = {f"{node.module}.{alias.name}" for node in imports for alias in node.names}
    public = {f"{module}.{name}" for module, names in PUBLIC_API.items() for name in names.split()}
    assert imported - public - PUBLIC_API.keys() == set(), "add the name to epochfence/public.py, or do not teach it"


def test_the_package_offers_fence_fenced_and_connect():
    from epochfence import Fence, agents, clients, connect, fenced

    assert (Fence, fenced, connect) == (agents.Fence, agents.fenced, clients.connect)
    assert {"Fence", "fenced", "connect", "__version__"} <= set(dir(epochfence))


@pytest.mark.parametrize("package", ["epochfence", "epochfence.clients"])
@pytest.mark.parametrize("name", ["Fense", "fense", "__wrapped__", "no.name"])
def test_a_wrong_name_is_an_attribute_error(package, name):
    with pytest.raises(AttributeError, match=re.escape(f"module {package!r} has no attribute {name!r}")):
        getattr(import_module(package), name)


def test_a_public_class_has_one_name():
    modules = sorted(PUBLIC_API.keys() - {"epochfence.agents.google_adk"})
    found = {name: getattr(import_module(module), name) for module in modules for name in PUBLIC_API[module].split()}
    assert [name for name, value in found.items() if inspect.isclass(value) and value.__name__ != name] == []


def test_each_name_of_the_last_release_is_still_public():
    lines = (ROOT / "tests/releases/public_names.txt").read_text("utf-8").splitlines()
    released = {(module, name) for module, names in (line.split(": ") for line in lines) for name in names.split()}
    assert released - {(module, name) for module, names in PUBLIC_API.items() for name in names.split()} == set()
