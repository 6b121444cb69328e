"""The rows that may violate a rule of the judge, each for a documented reason.

Every row of a limit must show its violation. So a fix fails the table until its limit is narrowed or removed.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from tests.support.compatibility.judge import Violation


class KnownLimit(NamedTuple):
    """`rows` is a regular expression. `page` is the section of docs/reference/ that states the limit."""

    rows: str
    violation: Violation
    reason: str
    page: str

    def covers(self, row: str) -> bool:
        return re.fullmatch(self.rows, row) is not None


KNOWN_LIMITS = (
    KnownLimit(
        "job_polled_with_is_refusal/.*/read_404",
        Violation.SILENT_MISTAKE,
        reason="a declared refusal is trusted to have had no effect, but this tool declares a poll after its write",
        page="guarantees.md#what-the-fence-takes-on-trust",
    ),
    KnownLimit(
        "(forgotten_await_in_dict|async_generator_under_decorator)/.*/(none|finish/answer_late)",
        Violation.LOST_RESULT,
        reason="the tool's result holds work that has not run, so each call fails",
        page="agents.md#values",
    ),
    KnownLimit(
        "reads_field_beside_secret/.*/422",
        Violation.LOST_RESULT,
        reason="beside a secret only the error's class is stored, so a redelivered step cannot read its field",
        page="errors.md#secrets-in-errors",
    ),
    KnownLimit(
        "lookup_returns_empty/.*/finish/(connection_refused|request_lost|503_for_3s|429)",
        Violation.LOST_RESULT,
        reason="a lookup that returns `[]` means unknown, so the call is escalated and not retried",
        page="late-effects.md#lookups",
    ),
)


def find_failures(row: str, violations: set[Violation], limits: Sequence[KnownLimit]) -> list[str]:
    """A line for each violation that no limit lists, and for each listed one that the row does not show."""
    listed = {limit.violation for limit in limits if limit.covers(row)}
    unlisted = [f"it {violation}" for violation in sorted(violations - listed)]
    fixed = [f"limits.py says that it {violation}: remove the row there" for violation in sorted(listed - violations)]
    return unlisted + fixed


def find_unused(limits: Sequence[KnownLimit], rows: Sequence[str]) -> list[KnownLimit]:
    return [limit for limit in limits if not any(map(limit.covers, rows))]
