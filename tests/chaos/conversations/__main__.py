"""Holds conversations under faults, and prints a row for each run.

    python -m tests.chaos.conversations [--framework NAME] [--log file|kafka] [--without INGREDIENT] [--stale] [--write]

Without a choice it makes all runs: each framework on each log, and each ingredient left out. Exit code 1 if a
conversation is wrong, if too many items need a person, or if none is wrong without an ingredient. The evidence of such
a run stays in a temporary folder.
"""

import argparse
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from itertools import product
from pathlib import Path

from tests.chaos import table
from tests.chaos.conversations.director import FRAMEWORKS, INGREDIENTS, Plan, Result, act
from tests.support.processes.verbs import ROOT
from tests.support.servers.cluster import provide
from tests.support.servers.fenced import fence

_SHOWN = ("kills", "interrupted turns", "rollbacks", "edits", "superseded runs", "items with a person")
_SHOWN += ("mails", "made twice", "left undone")
HEAD = (
    "| framework | log | mails in doubt | left out | conversations | " + " | ".join(_SHOWN) + " | wrong | passed on |",
    "|---" * (len(_SHOWN) + 7) + "|",
)
_MAX_ITEMS_WITH_A_PERSON = 0.25
"""For each conversation. The judge excuses these items, so a fence that undid nothing would pass without a limit."""


def _describe(plan: Plan, log: str) -> list[str]:
    """The first cells of a run's row."""
    return [", ".join(plan.frameworks), log, plan.in_doubt, plan.without or "nothing", f"{plan.conversations:,}"]


def run(plan: Plan, log: str, *, write: bool = False) -> tuple[str, bool]:
    """The row of a run, and whether it is as it must be."""
    source = table.fetch_source_commit()
    folder, began_s = Path(tempfile.mkdtemp(prefix="conversations-")), time.monotonic()
    plan = replace(plan, kill_every=max(1, min(plan.kill_every, plan.conversations)))
    with ExitStack() as stack:
        if log == "kafka":
            cluster = stack.enter_context(provide(ROOT / "var" / "chaos" / "broker"))
            plan = replace(plan, log=stack.enter_context(fence(cluster, folder)).variables)
        try:
            result = act(plan, folder)
        except AssertionError as error:  # the run has not come to its end, which must not stop the next ones
            result = Result(errors=[str(error)])
    if result.counts["items with a person"] > _MAX_ITEMS_WITH_A_PERSON * plan.conversations:
        result.errors.append("too many items need a person")
    is_right = bool(result.wrong) if plan.without else not result.wrong and not result.errors
    counts = [f"{result.counts[name]:,}" for name in _SHOWN]
    cells = [*_describe(plan, log), *counts, str(len(result.wrong)), source if is_right else table.FAILED]
    row = f"| {' | '.join(cells)} |"
    print(f"{row}\n  {time.monotonic() - began_s:.0f} s, {dict(result.counts)}", flush=True)
    if write:
        table.write_conversation_row(HEAD, row)
    if is_right:
        shutil.rmtree(folder, ignore_errors=True)
    else:
        print(*result.wrong.items(), *result.errors[:3], f"{len(result.errors)} errors; see {folder}", sep="\n")
    return row, is_right


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description="Conversations under faults.")
    parser.add_argument("--framework", choices=FRAMEWORKS, action="append")
    parser.add_argument("--log", choices=("file", "kafka"), action="append")
    parser.add_argument("--without", choices=INGREDIENTS, action="append")
    parser.add_argument("--in-doubt", choices=("finish", "undo"), action="append", help="for the mails")
    parser.add_argument("--conversations", type=int, default=1000, help="of a run; a fifth without an ingredient")
    parser.add_argument("--late-starts", type=float, default=0, metavar="SHARE", help="of runs that the log delays")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--write", action="store_true", help="write each finished row to tests/chaos/README.md")
    parser.add_argument("--stale", action="store_true", help="only those that have not passed on today's source")
    given = parser.parse_args(arguments)
    frameworks, logs = tuple(given.framework or FRAMEWORKS), given.log or ("file", "kafka")
    plan = Plan(frameworks, given.conversations, given.seed, edit_share=0.5, overlap_share=0.5)
    plan = replace(plan, late_start_share=given.late_starts)
    runs = []
    for framework, log in () if given.without else product(frameworks, logs):
        # Unless a mode is chosen, the mails are undone in doubt only in one more run on a file.
        modes = given.in_doubt or (("finish", "undo") if log == "file" else ("finish",))
        runs += [(replace(plan, frameworks=(framework,), in_doubt=mode), log) for mode in modes]
    for without in given.without or (() if given.framework or given.log or given.in_doubt else INGREDIENTS):
        runs.append((replace(plan, conversations=given.conversations // 5, without=without), logs[0]))
    if given.stale:
        source = table.fetch_source_commit()
        runs = [one for one in runs if not table.has_conversation_run_passed(_describe(*one), source)]
    results = [run(*one, write=given.write) for one in runs]
    print("", *HEAD, *(row for row, _ in results), sep="\n")
    return 0 if all(is_right for _, is_right in results) else 1


if __name__ == "__main__":
    sys.exit(main())
