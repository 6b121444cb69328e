"""Plays the rows that match the arguments. Exits with 1 if one fails."""

import gc
import inspect
import logging
import sys
import warnings
from fnmatch import fnmatchcase

from tests.support.compatibility.judge import find_violations
from tests.support.compatibility.limits import KNOWN_LIMITS, find_failures, find_unused
from tests.support.compatibility.play import list_rows, play


def main(patterns: list[str]) -> int:
    rows = list(list_rows(both_styles=bool(patterns)))
    if patterns:
        rows = [row for row in rows if any(fnmatchcase(row, pattern) for pattern in patterns)]
    if not rows:
        sys.exit("no row matches: a row is program/style/in_doubt/fault, such as 'one_write/*/undo/422'")

    failed = 0
    for row in rows:
        outcome, expected = play(row)
        failures = find_failures(row, find_violations(outcome, expected), KNOWN_LIMITS)
        failed += bool(failures)
        if failures or patterns:
            notes = [f"known limit: {limit.reason}" for limit in KNOWN_LIMITS if limit.covers(row)]
            print(f"{row}: {outcome}", *notes, *(f"FAILED: {failure}" for failure in failures), sep="\n  ")

    unused = [] if patterns else find_unused(KNOWN_LIMITS, rows)
    for limit in unused:
        print(f"FAILED: the known limit {limit.rows!r} matches no row: remove it from limits.py")
    print(f"{len(rows)} rows, {failed} failed")
    return 1 if failed or unused else 0


def report_unraisable(unraisable: "sys.UnraisableHookArgs") -> None:
    """Some programs forget an await. Python's warning about that can itself raise, during garbage collection."""
    if not inspect.iscoroutine(unraisable.object):
        sys.__unraisablehook__(unraisable)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    warnings.simplefilter("ignore")
    sys.unraisablehook = report_unraisable
    gc.freeze()
    sys.exit(main(sys.argv[1:]))
