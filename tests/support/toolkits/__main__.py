"""Print the table of public tools under faults. Exits with 1 if a row is wrong, or if the probe misjudges a tool."""

import argparse
import sys
from collections import Counter
from contextlib import redirect_stdout

from epochfence import testing
from tests.support.recipes.network import serving
from tests.support.toolkits.backend import Backend
from tests.support.toolkits.isolation import confined_to
from tests.support.toolkits.rows import ESCALATED, RIGHT, ROWS, judge_row, probe_tool
from tests.support.toolkits.tools import TOOLS


def judge_tool(tool, backend, *, declares_failed):
    for row in ROWS:
        yield row, testing.run(judge_row(tool, row, backend, declares_failed=declares_failed))
    report = probe_tool(tool, "nothing", backend, declares_failed=False)
    names_the_option = any("failed=" in finding.fix for finding in report.findings)
    yield "probe without failed=", RIGHT if names_the_option else f"does not ask for it: {report!r}"
    for offers in ("undo", "lookup") if declares_failed else ():
        report = probe_tool(tool, offers, backend, declares_failed=True)
        is_complete = report.ok and testing.ProbeCheck.NETWORK_FAULTS in report.passed
        yield f"probe with failed= and {offers}", RIGHT if is_complete else report


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tools", nargs="*", default=list(TOOLS), help=", ".join(TOOLS))
    parser.add_argument("--without-failed", action="store_true", help="declare failed=None")
    options = parser.parse_args()
    counts = Counter()
    table = sys.stdout
    with serving(Backend()) as backend, confined_to(backend), redirect_stdout(sys.stderr):  # the toolkits print
        for name in options.tools:
            tool = TOOLS[name](backend.url)
            for row, verdict in judge_tool(tool, backend, declares_failed=not options.without_failed):
                counts[verdict if verdict in (RIGHT, ESCALATED) else "wrong"] += 1
                print(f"{name:25} | {row!s:48} | {verdict}", file=table, flush=True)
    print(f"{counts[RIGHT]} right, {counts[ESCALATED]} escalated, {counts['wrong']} wrong")
    return 1 if counts["wrong"] else 0


if __name__ == "__main__":
    sys.exit(main())
