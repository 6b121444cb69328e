"""Finds the sections and code blocks of a Markdown page, for tests that run the manual's examples."""

import re


def section(page: str, heading: str) -> str:
    """The text below a heading of the second level, up to the next one."""
    return page.split(f"\n## {heading}\n")[1].partition("\n## ")[0]


def all_blocks(text: str) -> list[tuple[str, str]]:
    """The language and the code of each block. A block in a list loses the list's indentation."""
    found = re.findall(r"^( *)```(\w*)\n(.*?)^\1```$", text, re.MULTILINE | re.DOTALL)
    return [(language, re.sub(f"^{indent}", "", code, flags=re.MULTILINE)) for indent, language, code in found]


def blocks(text: str, language: str) -> list[str]:
    """The code of each block in this language."""
    return [code for found, code in all_blocks(text) if found == language]


def named_programs(text: str) -> dict[str, str]:
    """The Python blocks whose first line is a comment with a file's name, by that name."""
    return {named[1]: code for code in blocks(text, "python") if (named := re.match(r"# (\w+\.py)", code))}
