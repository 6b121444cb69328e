"""Counts what an agent holds: the objects that its fence and the package's globals reach, by their owners."""

import gc
import sqlite3
import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from types import FrameType, ModuleType


def take_census(roots: Iterable[object], *, without: Iterable[object] = ()) -> Counter[str]:
    """Owner -> the references that it holds. An owner is the nearest attribute or global of the package on the path.

    The objects in `without` are not entered. A SQLite database in memory counts with its rows.
    """
    gc.collect()
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] == "epochfence"]
    waiting = deque((root, type(root).__name__) for root in roots)
    waiting += [(value, f"{module.__name__}.{name}") for module in modules for name, value in vars(module).items()]
    seen = {id(each) for each in (*without, *map(_globals_of, sys.modules.values()))}
    counts: Counter[str] = Counter()
    while waiting:
        held, owner = waiting.popleft()
        counts[owner] += 1
        if id(held) not in seen and not issubclass(type(held), type | ModuleType | FrameType):
            seen.add(id(held))
            if issubclass(type(held), sqlite3.Connection):
                counts[owner] += _rows_in_memory(held)
            else:
                waiting += _parts_of(held, owner)
    return counts


def _globals_of(module: object) -> object:
    return getattr(module, "__dict__", None)


def _parts_of(held: object, owner: str) -> Iterator[tuple[object, str]]:
    """The objects that one refers to. A container keeps the owner of all that is in it."""
    kind = type(held)
    is_ours = kind.__module__.startswith("epochfence") and not issubclass(type(held), dict | tuple)
    if is_ours and not owner.endswith("[]") and hasattr(held, "__dict__"):
        for name, value in vars(held).items():
            is_container = issubclass(type(value), dict | list | set | deque)
            yield value, f"{kind.__name__}.{name}{'[]' * is_container}"
    else:
        yield from ((part, owner) for part in gc.get_referents(held))


def _rows_in_memory(database: sqlite3.Connection) -> int:
    try:
        _, _, path = database.execute("PRAGMA database_list").fetchone()
        tables = [] if path else database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        return sum(database.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for (table,) in tables)
    except sqlite3.ProgrammingError:  # it is closed, or belongs to another thread
        return 0
