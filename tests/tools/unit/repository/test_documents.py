"""The documents say what is there: their links lead somewhere, and their tables are those of the code."""

from __future__ import annotations

import re
from functools import cache
from itertools import takewhile
from pathlib import Path

import pytest
from typer.testing import CliRunner

from docs import generate, verbs
from epochfence import __version__
from epochfence.cli.main import COMMAND_GROUPS, GROUP_BY_COMMAND, app
from epochfence.errors import EpochfenceError
from epochfence.settings import Settings

ROOT = Path(__file__).resolve().parents[4]
COMMANDS = dict(verbs.commands())
DOCUMENTS = [
    *(ROOT / name for name in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")),
    *(ROOT / folder / "README.md" for folder in ("bench", "topics", "tests/vectors", "tests/chaos")),
    *sorted((ROOT / "docs").rglob("*.md")),
]


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


def rows(text: str, head: str) -> list[list[str]]:
    """The cells of the table whose first line begins so."""
    lines = text[text.index(head) :].splitlines()
    table = takewhile(lambda line: line.startswith("|"), lines)
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in list(table)[2:]]


@cache
def anchors(page: Path) -> set[str]:
    """The names by which a link finds a heading, as GitHub makes them, and the explicit anchors."""
    text = re.sub(r"^```.*?^```$", "", page.read_text("utf-8"), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    explicit = set(re.findall(r'<a id="(.*?)">', text))
    return explicit | {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("path", DOCUMENTS, ids=name_of)
def test_every_link_leads_somewhere(path: Path) -> None:
    links = re.findall(r"\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)", path.read_text("utf-8"))
    broken = [file for file, _ in links if not (path.parent / file).exists()]
    broken += [
        f"{file}#{anchor}"
        for file, anchor in links
        if anchor and file not in broken and anchor not in anchors(path.parent / file if file else path)
    ]
    assert broken == []


def test_every_test_that_is_named_is_there() -> None:
    there = {test.name for test in (ROOT / "tests").rglob("test_*.py")}
    missing = [
        (name_of(path), name)
        for path in DOCUMENTS
        for name in re.findall(r"`((?:tests/[\w/]+/)?test_\w+\.py)`", path.read_text("utf-8"))
        if Path(name).name not in there
    ]
    assert missing == []


def test_every_file_that_the_architecture_names_is_there() -> None:
    page = (ROOT / "docs/internals/architecture.md").read_text("utf-8")
    names = re.findall(r"`([\w/]+(?:\.py|/))`", page) + re.findall(r"<br>([\w/]+\.py)", page)
    assert len(names) > 30
    places = ROOT / "processor" / "epochfence", ROOT
    places = [*places, *(ROOT / "tests").iterdir()]
    assert [name for name in names if not any((place / name).exists() for place in places)] == []


@pytest.mark.parametrize("path", generate.pages(), ids=name_of)
def test_generated_pages_agree_with_the_code(path: Path) -> None:
    page = path.read_text("utf-8")
    assert generate.rewritten(page, generate.pages()[path]) == page, "run python -m docs.generate"


def test_every_setting_is_told_with_its_default() -> None:
    page = (ROOT / "docs/reference/settings.md").read_text("utf-8")
    told = {row[0].strip("`"): row[1].strip("`") for row in rows(page, "| setting | default |")}
    assert told.keys() == Settings.model_fields.keys()
    for name, field in Settings.model_fields.items():
        if isinstance(field.default, bool):
            assert told[name] == str(field.default).lower(), name
        elif isinstance(field.default, int):
            assert told[name].split()[0] == str(field.default), name
        elif isinstance(field.default, str):
            assert told[name] == field.default, name


def test_every_verb_has_a_section() -> None:
    assert {words.split()[0] for words, _ in verbs.commands()} == set(GROUP_BY_COMMAND)


@pytest.mark.parametrize("words", COMMANDS)
def test_help_says_what_the_page_says(words: str) -> None:
    """`--help` as a person sees it, on a terminal that breaks no line, beside the section of the page."""
    page = (ROOT / "docs/reference/cli.md").read_text("utf-8")
    section = verbs.section(words, COMMANDS[words]).removeprefix(f"### {words}")
    ran = CliRunner().invoke(app, [*words.split(), "--help"], env={"COLUMNS": "2000"})
    shown = " ".join(ran.output.split())
    assert section, words
    assert "<bool>" not in shown, "a flag takes no value"
    lines = [line for line in filter(None, map(str.strip, section.splitlines())) if not line.startswith(verbs.SHARED)]
    shared = re.findall(r"`(--[\w-]+)`", section.partition(verbs.SHARED)[2].partition("\n")[0])
    for option in shared:
        assert option in shown
        meaning = re.search(rf"^\| `{option}[ `,].*?\| (.*) \|$", page, re.MULTILINE)[1]
        assert option == "--json" or meaning.partition(" Default: ")[0] in shown
    for line in lines:
        if own := re.fullmatch(r"- `(.*?)`: (.*)", line):
            assert own[1].split()[0].rstrip(",") in shown
            line = own[2].partition(" Default: ")[0]
        assert line.startswith((verbs.OWN, verbs.GUIDE)) or line in shown


def test_the_first_help_lists_each_verb_under_its_group() -> None:
    shown = CliRunner().invoke(app, ["--help"], env={"COLUMNS": "2000"}).output
    panels = re.findall(r"╭─ (.*?) ─.*?\n(.*?)╰", shown, re.DOTALL)[1:]  # the first has the options
    assert [(title, tuple(re.findall(r"^│ (\S+)", rows, re.MULTILINE))) for title, rows in panels] == [
        (group, tuple(verbs)) for group, verbs in COMMAND_GROUPS.items()
    ]


def test_the_first_help_shows_no_value_for_a_flag() -> None:
    shown = CliRunner().invoke(app, ["--help"]).output
    assert "--help" in shown
    assert "<bool>" not in shown


def test_the_changelog_begins_with_the_version_of_the_package() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    assert re.search(r"^## ([\d.]*)", changelog, re.MULTILINE)[1] == __version__.partition(".dev")[0]


def test_every_exit_code_of_an_error_is_in_the_page() -> None:
    page = (ROOT / "docs/reference/cli.md").read_text("utf-8")
    told = {int(row[0]) for row in rows(page, "| exit code | meaning |") if row[0].isdigit()}
    codes = {EpochfenceError.exit_code, *(kind.exit_code for kind in EpochfenceError.__subclasses__())}
    assert codes <= told


def test_the_refusals_that_are_listed_are_those_that_are_said() -> None:
    """Each quoted message, between its gaps, is a text of the engine."""
    page = (ROOT / "docs/guides/operate-kafka.md").read_text("utf-8")
    engine = " ".join(path.read_text("utf-8") for path in (ROOT / "processor" / "epochfence" / "engine").glob("*.py"))
    said = re.sub(r'"\s*\n\s*f?"', "", engine)
    for message, *_ in rows(page, "| message | cause |"):
        parts = re.split(r"…|\S*\[p\]\S*|\(input .*?\)", message.strip("`"))
        for part in (part.strip(" :,") for part in parts):
            assert part in said, part


def test_the_troubleshooting_page_quotes_real_messages() -> None:
    page = (ROOT / "docs/guides/troubleshooting.md").read_text("utf-8")
    source = " ".join(path.read_text("utf-8") for path in (ROOT / "processor").rglob("*.py"))
    source = re.sub(r'"\s*\n\s*f?"', "", source)
    messages = re.findall(r"`(.*?)`", " ".join(re.findall(r"^\| (.*?) \|", page, re.MULTILINE)))
    assert len(messages) > 30
    assert [message for message in messages if message not in source] == []


def test_the_readme_quotes_both_paths_of_the_evaluation() -> None:
    page = (ROOT / "docs/reference/evaluation.md").read_text("utf-8")
    arms = {row[0].strip("`"): [cell.strip("*") for cell in row] for row in rows(page, "| arm | completed |")}
    expected = []
    for name in ("loop-fenced", "loop", "mcp-fenced", "mcp"):
        completed, unwanted, seconds = (arms[name][column] for column in (1, 5, 8))
        escalated = f"{arms[name][9]} calls escalated, " if name.endswith("fenced") else ""
        expected.append(
            f"{completed} of 66 tasks completed. Unwanted effects: {unwanted}. {escalated}{seconds} s in tools"
        )
    readme = (ROOT / "README.md").read_text("utf-8")
    assert [row[1] for row in rows(readme, "| what | figure |") if "tasks" in row[1]] == expected


@pytest.mark.parametrize(("log", "place"), [("file", "a file"), ("Kafka", "Kafka")])
def test_the_readme_quotes_the_range_of_a_turn(log: str, place: str) -> None:
    page = (ROOT / "docs/reference/performance.md").read_text("utf-8")
    turns = [row for row in rows(page, "| log | program |") if row[0] == log and "alone" not in row[1]]
    medians_ms = sorted((row[4] for row in turns), key=float)
    assert f"{medians_ms[0]} to {medians_ms[-1]} ms on {place}" in (ROOT / "README.md").read_text("utf-8")
