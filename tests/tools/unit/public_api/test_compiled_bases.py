"""Python refuses an instance of an interpreted class with a compiled base. Only the wheel would show that."""

import ast
import importlib
from pathlib import Path

ROOT = Path(__file__).parents[4]
PACKAGE = ROOT / "processor" / "epochfence"


def module_of(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")


def compiled_modules() -> set[str]:
    body = ast.parse((ROOT / "hatch_build.py").read_text("utf-8")).body
    (hot,) = (node.value for node in body if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "HOT")
    paths = [path for pattern in ast.literal_eval(hot) for path in PACKAGE.glob(pattern)]
    return {module_of(path) for path in paths if path.name != "__init__.py"}


def test_no_interpreted_class_inherits_from_a_compiled_one() -> None:
    compiled, wrong = compiled_modules(), []
    assert compiled
    for path in PACKAGE.rglob("*.py"):
        if module_of(path) in compiled:
            continue
        nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
        imported = {
            name.asname or name.name: (node.module, name.name)
            for node in nodes
            if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("epochfence")
            for name in node.names
        }
        for kind in (node for node in nodes if isinstance(node, ast.ClassDef)):
            for base in kind.bases:
                first, *rest = ast.unparse(base).partition("[")[0].split(".")
                if first in imported:
                    module, name = imported[first]
                    found = importlib.__import__(module, fromlist=[name])
                    for part in (name, *rest):
                        found = getattr(found, part)
                    if getattr(found, "__module__", None) in compiled:
                        wrong.append(f"{module_of(path)}.{kind.name}({ast.unparse(base)})")
    assert not wrong, wrong
