"""Every compiled type has the garbage collector's header. Only the suite `compiled` runs this.

mypyc frees each native class through CPython's trashcan, which writes to that header when it defers a deeply nested
deallocation. Without a header it overwrites the neighbor on the heap, too rarely for other tests to notice.
"""

from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import epochfence
from epochfence.protocol.decisions import Decision

PY_TPFLAGS_HAVE_GC = 1 << 14


def import_compiled_modules(package):
    root = Path(package.__file__).parent
    paths = [path.relative_to(root.parent) for path in root.rglob(f"*{EXTENSION_SUFFIXES[0]}")]
    names = {".".join((*path.parent.parts, path.name.partition(".")[0])) for path in paths}
    for name in names:
        import_module(name)
    return names


def list_types(modules):
    """Unlike the modules' attributes, this includes the types that mypyc generates for closures and generators."""
    found, unvisited = set(), [object]
    while unvisited:
        new = set(type.__subclasses__(unvisited.pop())) - found
        found |= new
        unvisited += new
    return [kind for kind in found if str(getattr(kind, "__module__", "")) in modules]


def test_every_compiled_type_has_the_gc_flag():
    types = list_types(import_compiled_modules(epochfence))
    assert Decision in types, "this is not the compiled package"
    assert [kind for kind in types if not kind.__flags__ & PY_TPFLAGS_HAVE_GC] == []
