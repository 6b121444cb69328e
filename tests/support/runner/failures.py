"""A short account of a run's failures, for the end of its output. CI shows only the last 12 kB."""

import re
import xml.etree.ElementTree as ET
from collections.abc import Sequence

LINE_WIDTH = 240
LINES_BEFORE_A_CRASH = 5
STACK_FRAMES = 20
SECTION_BYTES = 4_500
"""The limit for the failed tests, and again for the crashes."""


def failed_tests(report: ET.Element) -> list[str]:
    """A line for each failure in a JUnit report: the test, and the reason."""
    lines = []
    for case in report.iter("testcase"):
        name = "::".join(filter(None, (case.get("classname"), case.get("name"))))
        for problem in (*case.findall("failure"), *case.findall("error")):
            reason = problem.get("message", "")
            if reason == "collection failure":
                reason = (problem.text or reason).strip().splitlines()[-1].removeprefix("E ")
            lines.append(f"FAILED {name[:LINE_WIDTH]}: {' '.join(reason.split())[:LINE_WIDTH]}")
    return lines


def crashes(output: str) -> list[str]:
    """The important lines of each dump of faulthandler: what came before it, its error, and the crashed thread."""
    lines = []
    parts = re.split(r"(Fatal Python error.*)", output)
    for before, error, after in zip(parts[::2], parts[1::2], parts[2::2], strict=False):
        lines += [line[-LINE_WIDTH:] for line in before.splitlines()[-LINES_BEFORE_A_CRASH:]]
        lines.append(error[:LINE_WIDTH])
        # Other workers' progress may stand in the middle of the dump, so only an empty line ends the stack.
        if current := re.search(r"Current thread 0x(?:.+\n?)+", after):
            lines += [line[-LINE_WIDTH:] for line in current[0].splitlines()[: 1 + STACK_FRAMES]]
        else:
            lines.append("The dump names no current thread: the crash may be in a thread of a native library.")
    return lines


def shortened(lines: Sequence[str]) -> list[str]:
    """The first lines that fit into a section, and the number of the others."""
    size = 0
    for count, line in enumerate(lines):
        size += len(line.encode()) + 1
        if size > SECTION_BYTES:
            return [*lines[:count], f"... and {len(lines) - count} more lines"]
    return list(lines)
