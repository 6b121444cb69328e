"""Derives hints for usage errors from the definitions of the commands. Each hint starts with a space, or is empty."""

import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice, pairwise
from typing import Any

import typer


def find_invoked_context(root_context: Any, words: list[str]) -> Any:
    """Return a context for the innermost subcommand. `words` follow the first subcommand's name."""
    context, name = root_context, root_context.invoked_subcommand
    while name:
        context = _make_child_context(context, name)
        name = next((word for word in words if word in getattr(context.command, "commands", ())), None)
    return context


def _make_child_context(parent: Any, name: str) -> Any:
    return typer.Context(parent.command.get_command(parent, name), parent=parent, info_name=name)


def _walk_commands(context: Any) -> Iterator[Any]:
    yield context
    for name in list_subcommands(context):
        with suppress(ImportError):
            yield from _walk_commands(_make_child_context(context, name))


def list_subcommands(context: Any) -> list[str]:
    return context.command.list_commands(context) if hasattr(context.command, "list_commands") else []


def find_option(name: str, context: Any) -> Any:
    return next((item for item in context.command.params if name in item.opts and not item.hidden), None)


def suggest_commands(option: str, context: Any) -> str:
    """Name up to three commands that have the option. Slow, because it imports them."""
    paths = (f"`{other.command_path}`" for other in _walk_commands(context.find_root()) if find_option(option, other))
    names = ", ".join(islice(paths, 3))
    return f" It is an option of {names}." if names else ""


def format_usage(context: Any) -> str:
    words = [context.command_path]
    for item in context.command.params:
        if item.param_type_name == "argument":
            name = item.metavar or item.name.upper()
            words.append(name if item.required or name.startswith("[") else f"[{name}]")
    position = 1 if "-- " in words[-1] else len(words)  # options must precede `--`
    words.insert(position, "[OPTIONS]")
    return f" Usage: `{' '.join(words)}`."


def format_parameter_help(parameter: Any) -> str:
    if not parameter.help:
        return ""
    if parameter.param_type_name == "argument":
        return f" {parameter.metavar or parameter.name.upper()}: {parameter.help}"
    return f" {parameter.opts[0]} {parameter.metavar or ''}".rstrip() + f": {parameter.help}"


def suggest_sibling(parameter: Any, words: list[str], context: Any) -> str:
    """Name another option that takes the value which `parameter` rejected, such as --since for `--limit 2h`."""
    parts = (part for word in words for part in word.split("=", 1))
    value = next((value for name, value in pairwise(parts) if name in parameter.opts), "")
    lacks_only_unit = parameter.metavar in ("SECONDS", "MS") or parameter.name.endswith(("_s", "_ms"))
    is_time = not lacks_only_unit and re.fullmatch(r"\d+[smhd]", value)
    is_address = re.fullmatch(r"[a-z][\w.-]*:\d+", value)
    fits_metavar = {"TIME": is_time, "HOST:PORT": is_address, "file:PATH": value.startswith("file:")}
    for sibling in context.command.params:
        if fits_metavar.get(sibling.metavar) and sibling is not parameter and sibling.param_type_name == "option":
            return f" {sibling.opts[0]} accepts such a value."
    return ""
