"""Writes the parts of the pages that are made from the code.

- docs/protocol.md: the table of the fold, and the lists of verdicts, statuses and reasons.
- docs/internals/testing.md: the options that a promise needs.
- docs/reference/settings.md: the settings.
- docs/reference/kafka.md: the ACLs of each role from topics/*.yaml.
- docs/reference/cli.md: the shared options, and a summary of each subcommand. docs/site.py adds the full help.

python -m docs.generate            rewrites the pages
python -m docs.generate --check    changes nothing; the exit code is 1 if a page is out of date
"""

import ast
import re
import sys
from enum import StrEnum
from itertools import pairwise
from pathlib import Path

from docs import verbs
from epochfence import settings
from epochfence.log.kafka.acls_by_role import ROLES, TOPIC, get_required_acls
from epochfence.log.topics import Role, load_topic_specs
from epochfence.protocol.fold import ROWS, TransitionRow
from epochfence.protocol.vocabulary import Orphans, Reason, Status, Verdict
from epochfence.simulation.world import ExplorationSettings, Promise

PAGE = Path(__file__).with_name("protocol.md")
RIGHTS_PAGE = Path(__file__).parent / "reference/kafka.md"
SETTINGS_PAGE = Path(__file__).parent / "reference/settings.md"
VERBS_PAGE = Path(__file__).parent / "reference/cli.md"
SIMULATOR_PAGE = Path(__file__).parent / "internals/testing.md"


def table() -> str:
    """The table of the fold, from `ROWS`."""
    lines = ["| # | event | record | verdict | effect |", "|---|---|---|---|---|"]
    return "\n".join(lines + [f"| {' | '.join(cells(row))} |".replace("|  |", "| |") for row in ROWS])


def cells(row: TransitionRow) -> tuple[str, str, str, str, str]:
    """The five cells of a row: its number, event, record, what it decides, and what that does."""
    words: list[str] = [] if row.verdict is None else [row.verdict]
    if row.reason is not Reason.NONE:
        words.append(row.reason)
    if row.event == "ill-formed":
        words.append(f"or {Reason.OVERSIZED}")  # the one pair of rows whose reason is the event's own
    effect = "; ".join(filter(None, (row.effect, row.orphan.value)))
    return str(row.number), row.event, row.record, " ".join(words), effect


def words(enum: type[StrEnum]) -> str:
    """The symbols of an enum in their order, but for the one that closes each of them."""
    return ", ".join(f"`{symbol}`" for symbol in enum if symbol.name != "UNRECOGNIZED") + "."


def promises() -> str:
    """The promises that matter only with some options of `explore`, by these options."""
    by_options: dict[str, list[str]] = {}
    for promise in Promise:
        by_options.setdefault(options_for(promise), []).append(f"`{promise}`")
    rows = (f"| {', '.join(names)} | {options} |" for options, names in by_options.items() if options)
    return "\n".join(["| `--break` | needs |", "|---|---|", *rows])


def options_for(promise: Promise) -> str:
    """The fewest options of `explore` with which the protocol relies on a promise."""
    for idempotent in (False, True):
        for orphans in Orphans.REPORT, Orphans.COMPENSATE:
            if promise in ExplorationSettings(orphans=orphans, idempotent=idempotent).required_promises():
                needed = [f"`--orphans {orphans}`"] if orphans is Orphans.COMPENSATE else []
                return " and ".join([*needed, *(["`--idempotent`"] if idempotent else [])])
    raise ValueError(f"no options of explore rely on {promise}")


def rights() -> str:
    """A row for each role: what it runs, the topics by operation, and its other rights."""
    lines = ["| role | runs | READ | WRITE | other ACLs |", "|---|---|---|---|---|"]
    return "\n".join([*lines, *(f"| {' | '.join(rights_cells(role))} |" for role in ROLES)])


def rights_cells(role: Role) -> list[str]:
    """The five cells of a role. Its DESCRIBE on topics is said once for all."""
    topics: dict[str, list[str]] = {}
    others = []
    for right in get_required_acls(role, ""):
        if right.resource_type == TOPIC:
            topics.setdefault(right.operation, []).append(right.name)
        elif right.name == "*":
            others.append(f"{right.operation} on the transactional ids")
        else:
            others.append(
                f"{right.operation} on the {right.resource_type} `{right.name}{'*' if right.prefixed else ''}`"
            )
    named = {
        operation: "all topics" if len(names) == len(load_topic_specs()) else ", ".join(f"`{name}`" for name in names)
        for operation, names in topics.items()
        if operation != "DESCRIBE"
    }
    reads, writes = named.pop("READ", "–"), named.pop("WRITE", "–")
    operations: dict[str, list[str]] = {}
    for operation, names in named.items():
        operations.setdefault(names, []).append(operation)
    on_topics = [f"{', '.join(same)} on {names}" for names, same in operations.items()]
    return [f"`{role}`", ROLES[role], reads, writes, "; ".join([*on_topics, *others]) or "–"]


def settings_table() -> str:
    """A row for each setting: its default, and its docstring."""
    source = ast.parse(Path(settings.__file__).read_text("utf-8"))
    (fields,) = (node.body for node in source.body if isinstance(node, ast.ClassDef) and node.name == "Settings")
    meanings = {
        ast.unparse(field.target): ast.literal_eval(text.value)
        for field, text in pairwise(fields)
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr)
    }
    lines = ["| setting | default | meaning |", "|---|---|---|"]
    for name, field in settings.Settings.model_fields.items():
        default = field.get_default(call_default_factory=True)
        text = str(default).lower() if isinstance(default, bool) else default
        shown = f"`{text}`" if text else "–"
        lines.append(f"| `{name}` | {shown} | {meanings[name]} |")
    return "\n".join(lines)


def pages() -> dict[Path, dict[str, str]]:
    """Of each page the parts that are made, by the name of their markers."""
    return {
        PAGE: generated(),
        SIMULATOR_PAGE: {"promises": promises()},
        SETTINGS_PAGE: {"settings": settings_table()},
        RIGHTS_PAGE: {"rights": rights()},
        VERBS_PAGE: {"common options": verbs.common_options(), "verbs": verbs.summary_table()},
    }


def generated() -> dict[str, str]:
    """What stands between each pair of markers in the protocol's page."""
    return {"table": table(), "verdicts": words(Verdict), "statuses": words(Status), "reasons": words(Reason)}


def rewritten(page: str, parts: dict[str, str] | None = None) -> str:
    """The page with everything between markers made anew; `parts` by their markers, else those of the protocol.

    Raises ValueError where a pair of markers is missing.
    """
    for name, text in (parts or generated()).items():
        begin, end = f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
        page, count = re.subn(
            f"{re.escape(begin)}.*?{re.escape(end)}",
            lambda _, block=f"{begin}\n{text}\n{end}": block,  # type: ignore[misc]
            page,
            flags=re.DOTALL,
        )
        if count != 1:
            raise ValueError(f"the page has {count} parts between the markers of {name}, not one")
    return page


def main() -> int:
    """Rewrite the pages, or with --check only compare."""
    old = 0
    for file, parts in pages().items():
        page = file.read_text("utf-8")
        new = rewritten(page, parts)
        if "--check" not in sys.argv[1:]:
            file.write_text(new, "utf-8")
        elif new != page:
            print(f"{file.name} is out of date: run python -m docs.generate", file=sys.stderr)
            old = 1
    return old


if __name__ == "__main__":
    sys.exit(main())
