"""The verbs of the command line as Markdown, made from the help texts that `--help` prints.

The page in the repository has a table of their summaries, and the site has the full text without the examples.
"""

from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import dropwhile
from typing import Any

from typer.main import get_command

from epochfence.cli.main import COMMAND_GROUPS, GROUP_BY_COMMAND, app

COMMON = ("config", "bootstrap_servers", "log", "prefix")
"""Options of most verbs. The page has them once, in a table of their own."""
OWN = "Options:"
SHARED = "[Shared](#shared-options): "
JSON_ROW = "| `--json` | Print JSON: one object, or one line for each item. |"
GUIDE = "See [the guide]"
GUIDES = {
    "mcp serve": "guides/mcp.md",
    "mcp check": "guides/mcp.md#list-the-reads",
    "mcp probe": "guides/mcp.md#prove-an-undo",
    "publish": "guides/publish.md",
    "simulate": "internals/testing.md#the-simulator",
}
"""Verbs that a guide explains. The page has their summary, exit codes and options."""
HELP_ONLY = ("demo", "simulate", "explore", "help", "completion")
"""Verbs for experiments and for help. The page describes them, and leaves their options to `--help`."""


def commands() -> Iterator[tuple[str, Any]]:
    """Every command that does something, with the words that call it, such as `topics apply`."""
    for verb in GROUP_BY_COMMAND:
        command = get_command(app).get_command(None, verb)  # type: ignore[attr-defined,arg-type]
        if hasattr(command, "list_commands"):
            yield from ((f"{verb} {name}", command.get_command(None, name)) for name in command.list_commands(None))
        else:
            yield verb, command


def sections() -> str:
    """A section for each command, under the heading of its group."""
    parts = []
    for group, members in COMMAND_GROUPS.items():
        parts.append(f"## {group}")
        parts += [section(words, command) for words, command in commands() if words.split()[0] in members]
    return "\n\n".join(parts)


def summary_table() -> str:
    """A row for each command. Links use its anchor, which on the site is that of the command's section."""
    lines = ["## Subcommands", "", "| subcommand | summary |", "|---|---|"]
    for words, command in commands():
        anchor = words.replace(" ", "-")
        first_sentence = description(words, command)[0].partition(". ")[0].removesuffix(".")
        lines.append(f'| <a id="{anchor}"></a>`{words}` | {first_sentence}. |')
    return "\n".join(lines)


def section(words: str, command: Any) -> str:
    """One command under a heading."""
    parts = [f"### {words}", *description(words, command)]
    if words in HELP_ONLY:
        return "\n\n".join(parts)
    options = [parameter for parameter in shown(command) if parameter.name not in COMMON]
    if own := [f"- `{written(option)}`: {meaning(option)}" for option in options if not is_shared(option)]:
        parts.append("\n".join([OWN, "", *own]))
    if shared := [f"`{option.opts[0]}`" for option in options if is_shared(option)]:
        parts.append(SHARED + ", ".join(shared))
    return "\n\n".join(parts)


def description(words: str, command: Any) -> list[str]:
    """The paragraphs of its help text, with a link in place of those that a guide covers."""
    summary, *rest = command.help.split("\n\n")
    if words not in GUIDES:
        return [summary, *rest]
    exit_codes = dropwhile(lambda paragraph: "exit code" not in paragraph.lower(), rest)
    return [summary, f"{GUIDE}(../{GUIDES[words]}).", *exit_codes]


def is_shared(option: Any) -> bool:
    """Whether the table of shared options explains it. A `--json` that reveals arguments keeps its own text."""
    if option.opts[0] == "--json":
        return "arguments" not in option.help
    return row(option) in shared_rows()


@cache
def shared_rows() -> list[str]:
    """The options that several verbs have with the same text. An option with many texts, such as `--json`, is none."""
    options = (option for _, command in commands() for option in shown(command) if option.name not in COMMON)
    counts = Counter((option.opts[0], row(option)) for option in options if option.param_type_name == "option")
    texts = Counter(name for name, _ in counts)
    return sorted(text for (name, text), count in counts.items() if count > 1 and texts[name] < count)


def common_options() -> str:
    """The table of the options that most verbs have, and of those that some share."""
    (run,) = (command for words, command in commands() if words == "run")
    common = [row(option) for option in run.params if option.name in COMMON]
    return "\n".join(["| option | meaning |", "|---|---|", *common, JSON_ROW, *shared_rows()])


def shown(command: Any) -> list[Any]:
    """Its arguments and options, without the hidden ones."""
    return [parameter for parameter in command.params if not getattr(parameter, "hidden", False)]


def row(parameter: Any) -> str:
    cells = f"`{written(parameter)}`", meaning(parameter)
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def written(parameter: Any) -> str:
    """How a person writes it: `--partitions N`, `--secure, --no-secure`, `CALL_ID`."""
    if parameter.param_type_name == "argument":
        return str(parameter.metavar)
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    return names if parameter.is_flag else f"{names} {parameter.metavar}"


def meaning(parameter: Any) -> str:
    """The help text, with the default where there is one."""
    has_default = parameter.show_default and parameter.default not in (None, False) and not parameter.is_flag
    default = f" Default: {parameter.default}." if has_default else ""
    return f"{parameter.help}{default}"
