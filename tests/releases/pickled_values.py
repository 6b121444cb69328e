"""Pickles the values of the public API under any release, and loads them under this version.

    python pickled_values.py dump FILE < PUBLIC_API as JSON
    python pickled_values.py load FILE

A scenario supplies real outcomes, decisions and reports. It cannot reach every class, so each public class and return
type also gets a sample that is built from its type hints, with its nested classes. Each pickle comes with a description
of its value, in plain data. `dump` prints the names of the classes, and `load` the faults that it finds.
"""

import asyncio
import dataclasses
import enum
import inspect
import json
import pickle
import sys
import typing
import warnings
from collections import abc
from contextlib import suppress
from importlib import import_module
from itertools import chain, count
from pathlib import Path

# They hold the user's functions or live processes.
NOT_DATA = {"Checked", "Effect", "FencedTool", "History", "ModelCall", "RealCluster", "Request", "Tool", "Turn"}


def find_public_objects(public_api):
    """Return the names that this release has, as {"module:name": object}. Adapters need their frameworks."""
    adapters = ("fastmcp", "google_adk", "langchain", "mcp", "openai_agents", "pydantic_ai", "faust", "plugin")
    found = {}
    for path, names in public_api.items():
        if path.rpartition(".")[2] not in adapters:
            with suppress(ModuleNotFoundError):
                module = import_module(path)
                found |= {f"{path}:{name}": getattr(module, name) for name in names.split() if hasattr(module, name)}
    return found


def is_ours(cls):
    return inspect.isclass(cls) and cls.__module__.startswith("epochfence")


def is_data(cls):
    if not is_ours(cls) or cls.__name__ in NOT_DATA:
        return False
    return dataclasses.is_dataclass(cls) or issubclass(cls, tuple | enum.Enum | BaseException)


class Samples:
    """Builds values from type hints. `by_class` collects those of our classes, also the nested ones."""

    def __init__(self, public):
        self.by_class = {}
        self._numbers = count(2)
        self._namespace = {name.partition(":")[2]: value for name, value in public.items()}
        members = [member for cls in public.values() if is_ours(cls) for member in inspect.getmembers(cls)]
        methods = [getattr(value, "fget", value) for name, value in members if not name.startswith("_")]
        for value in (*public.values(), *methods):
            self._build(self._read_hints(value).get("return") if inspect.isfunction(value) else value)

    def _read_hints(self, annotated):
        for namespace in (None, self._namespace):  # some names are imported only for type checkers
            with suppress(NameError, TypeError):
                return typing.get_type_hints(annotated, localns=namespace)
        return {}

    def _build(self, hint):
        """Return each member of an enum or a union, and otherwise one value. An unknown type has none."""
        origin, parts = typing.get_origin(hint), typing.get_args(hint)
        if origin is typing.Literal:
            return list(parts)
        if origin in (dict, abc.Mapping):
            return [dict(zip(*map(self._build, parts), strict=False))]
        if parts and origin is not abc.Callable:
            items = [sample for part in parts for sample in self._build(part)]
            origin = frozenset if origin in (abc.Set, abc.Collection) else origin
            return [origin(items)] if origin in (list, tuple, set, frozenset) else items
        if not is_data(hint):
            number = next(self._numbers)  # distinct values show if fields have changed places
            scalars = (f"text {number}", b"%d" % number, number, number + 0.5, True)
            return [value for value in scalars if type(value) is hint]
        if hint not in self.by_class:
            self.by_class[hint] = []  # ends the recursion of a class that contains itself
            self.by_class[hint] = list(hint) if issubclass(hint, enum.Enum) else [self.instantiate(hint)]
        return self.by_class[hint]

    def instantiate(self, cls):
        if issubclass(cls, BaseException) and not inspect.isfunction(cls.__init__):
            return cls("text")
        hints = self._read_hints(cls) | self._read_hints(cls.__init__)
        arguments = {}
        for name, parameter in inspect.signature(cls).parameters.items():
            if samples := self._build(hints.get(name)):
                arguments[name] = samples[0]
            elif parameter.default is parameter.empty:
                arguments[name] = None
        return cls(**arguments)


async def play_scenario():
    from epochfence import audit, clients, testing

    cluster = testing.MemoryCluster()
    values = []

    async def book(run):
        values.append(run)
        if run.arguments == b"taken":
            raise clients.NoEffect("taken")
        await asyncio.sleep(0 if run.arguments == b"soon" else 5)
        return "booked"

    async def free(run):
        values.append(run)
        if run.arguments == b"stuck":
            raise clients.NotCompensated("shipped")

    async with (
        cluster.connect() as connection,
        clients.Compensator(connection, {"book": free}, journal=clients.MemoryJournal()),
        clients.Planner(connection) as planner,
    ):
        for name in ("soon", "taken", "late", "stuck"):
            values.append(await planner.run(book, name.encode(), tool="book", call_id=name, timeout_ms=1_000))
            await asyncio.sleep(600)  # virtual time
            values += [await planner.settled(name, 1_000), audit.read_timeline(cluster, name)]
        try:
            await planner.run(book, b"other", tool="book", call_id="soon", timeout_ms=1_000)
        except clients.CallConflictError as error:
            values.append(error)
        values += [*cluster.decisions(), cluster.prove(), audit.make_report(cluster), audit.last_writer_wins(cluster)]
        values.append(audit.what_if(cluster, audit.Change(max_epochs=2)))
    return values


def describe(value, public_names):
    """Return (kind, content), where the kind of one of our classes is "module:name" or "internal:name"."""
    cls = type(value)
    if isinstance(value, enum.Enum):
        fields = ["name", "value"]
    elif isinstance(value, BaseException):
        fields = ["args", *vars(value)]
    elif dataclasses.is_dataclass(value):
        fields = [field.name for field in dataclasses.fields(value)]
    elif hasattr(value, "_fields"):
        fields = value._fields
    elif isinstance(value, abc.Mapping):
        return "items", [describe(item, public_names) for item in value.items()]
    elif isinstance(value, list | tuple | set | frozenset):
        return "items", [describe(item, public_names) for item in list_items(value)]
    elif is_ours(cls):
        fields = [*getattr(value, "__dict__", ()), *getattr(cls, "__slots__", ())]
    else:
        return "plain", value
    content = {name: describe(getattr(value, name), public_names) for name in fields if name[0] != "_"}
    return public_names.get(cls, f"internal:{cls.__name__}"), content


def list_items(collection):
    if isinstance(collection, abc.Mapping):
        return list(collection.items())
    return sorted(collection, key=repr) if isinstance(collection, abc.Set) else list(collection)


def list_current_fields(cls):
    if issubclass(cls, BaseException):
        return vars(Samples({}).instantiate(cls))
    return [field.name for field in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []


def find_faults(value, description, place):
    """Yield (a class or a field, what is wrong with it)."""
    kind, content = description
    if kind == "plain":
        if value != content:
            yield place, f"is {value!r}, not {content!r}"
    elif kind == "items":
        for item, part in zip(list_items(value), content, strict=True):
            yield from find_faults(item, part, place)
    else:
        module, _, name = kind.partition(":")
        if module != "internal" and type(value) is not getattr(import_module(module), name):
            yield name, f"loads as {type(value)}, not as {kind}"
        for field in {*content, *list_current_fields(type(value))}:
            if not hasattr(value, field):
                yield f"{name}.{field}", "is missing"
            elif field in content:
                yield from find_faults(getattr(value, field), content[field], f"{name}.{field}")


def dump(path):
    from epochfence.settings import load_settings
    from epochfence.testing import run

    public = find_public_objects(json.load(sys.stdin))
    public_names = {cls: name for name, cls in public.items() if is_ours(cls)}
    values = [*run(play_scenario()), load_settings(), *chain(*Samples(public).by_class.values())]
    pickles = {}
    for value in values:
        pickled = pickle.dumps(value)
        try:
            pickle.loads(pickled)
        except TypeError:
            continue  # 0.1.0 could not load some of its own errors
        pickles[pickled] = (type(value).__name__, describe(value, public_names))
    path.write_bytes(pickle.dumps(pickles))
    print(*{name for name, _ in pickles.values()})


def load(path):
    faults = {}
    for pickled, (name, description) in pickle.loads(path.read_bytes()).items():
        try:
            with warnings.catch_warnings(record=True) as caught:  # so that a warning hides no other fault
                warnings.simplefilter("always")
                value = pickle.loads(pickled)
        except (AttributeError, ImportError, TypeError, ValueError) as error:
            faults[name] = f"does not load: {error!r}"
        else:
            faults.update((warning.category.__name__, str(warning.message)) for warning in caught)
            faults.update(find_faults(value, description, name))
    print(json.dumps(faults))


if __name__ == "__main__":
    {"dump": dump, "load": load}[sys.argv[1]](Path(sys.argv[2]))
