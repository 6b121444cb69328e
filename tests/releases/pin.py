"""Writes the lists of the names that this version offers. Run it once, at a release.

    python -m tests.releases.pin

A release offers its public API. Releases up to 0.3.0 also offered the path of every module.
The manual shows only public names, which tests/unit/test_public_api.py checks.
tests/unit/test_earlier_names.py holds every later version to the lists.
"""

import inspect
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import epochfence
from epochfence.public import PUBLIC_API

FOLDER = Path(__file__).parent
IN_ANOTHER_ENVIRONMENT = "epochfence.agents.google_adk"


def modules(public: dict[str, list[str]]) -> set[str]:
    """The public modules, and each module that defines a public class, because a pickle stores that path."""
    values = [getattr(import_module(module), name) for module, names in public.items() for name in names]
    homes = {value.__module__ for value in values if inspect.isclass(value)}
    return {*PUBLIC_API, *(home for home in homes if home.startswith("epochfence"))}


def parameters_of(function: object) -> str:
    """The parameters without `self`. `=` is a default, and the parameters after `*` are given by name."""
    words = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.name == "self" or parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        words.append(parameter.name if parameter.default is parameter.empty else f"{parameter.name}=")
    return ", ".join(words)


def signatures(name: str, value: object) -> Iterator[str]:
    """A line for a function. For a class, a line for its constructor and for each member that epochfence defines."""
    if inspect.isfunction(value) or inspect.ismethod(value):
        yield f"{name}({parameters_of(value)})"
        return
    if not inspect.isclass(value):
        yield name
        return
    if inspect.isfunction(value.__init__) and not getattr(value, "_is_protocol", False):
        yield f"{name}({parameters_of(value)})"
    own = [base for base in value.__mro__ if base.__module__.startswith("epochfence")]
    for member in {member for base in own for member in vars(base) if not member.startswith("_")}:
        if inspect.isroutine(getattr(value, member, None)):
            yield from signatures(f"{name}.{member}", getattr(value, member))
        elif hasattr(value, member):
            yield f"{name}.{member}"


def write_list(file_name: str, lines: set[str]) -> None:
    (FOLDER / file_name).write_text("".join(f"{line}\n" for line in sorted(lines)), "utf-8")


def main() -> None:
    """Write the modules and names of this version, and add its signatures to those of earlier releases."""
    public = {module: sorted(names.split()) for module, names in PUBLIC_API.items() if module != IN_ANOTHER_ENVIRONMENT}
    version = epochfence.__version__.removesuffix(".dev0").replace(".", "_")
    write_list(f"modules_of_{version}.txt", modules(public))
    write_list(f"names_of_{version}.txt", {f"{module}: {' '.join(names)}" for module, names in public.items()})
    released = set((FOLDER / "signatures.txt").read_text("utf-8").splitlines())
    for module, names in public.items():
        for name in names:
            released.update(signatures(f"{module}.{name}", getattr(import_module(module), name)))
    write_list("signatures.txt", released)


if __name__ == "__main__":
    main()
