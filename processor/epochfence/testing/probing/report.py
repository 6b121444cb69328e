"""The results of `epochfence.testing.probe` and `epochfence mcp probe`.

A probe runs a user's tool and its undo against a backend and checks their contract: for example, that undoing twice is
harmless. It collects `ProbeResults` and returns them as a `ProbeReport`.
"""

import textwrap
from dataclasses import dataclass, field
from enum import StrEnum

from epochfence.text.formatting import printable

_LINE_WIDTH = 110


class ProbeCheck(StrEnum):
    """The name of a check."""

    FENCE_OPENS = "fence-opens"
    EFFECT = "effect-is-visible"
    UNDO_WITHOUT_EFFECT = "undo-without-effect"
    UNDO_WITH_ANSWER = "undo-with-answer"
    UNDO_TWICE = "undo-twice"
    UNDO_WITHOUT_ANSWER = "undo-without-answer"
    UNDO_LATE_EFFECT = "undo-late-effect"
    UNDO_SPARES_EQUAL_CALL = "undo-spares-equal-call"
    UNDO_SPARES_NEWER_RECORD = "undo-spares-newer-record"
    TENANTS_STAY_APART = "tenants-stay-apart"
    ONE_EFFECT_PER_KEY = "one-effect-per-key"
    LOOKUP_BEFORE_CALL = "lookup-before-call"
    LOOKUP_AFTER_CALL = "lookup-after-call"
    LOOKUP_IGNORES_EQUAL_CALL = "lookup-ignores-equal-call"
    REFUSAL = "refusal"
    NETWORK_FAULTS = "network-faults"


@dataclass(frozen=True)
class ProbeFinding:
    """A failed check: the `steps` that ran, the `expected` and `observed` state, and the usual `fix`."""

    check: ProbeCheck
    problem: str
    steps: tuple[str, ...] = ()
    expected: str = ""
    observed: str = ""
    fix: str = ""

    def __str__(self) -> str:
        lines = [_wrap_with_label("FAILED ", f"{self.check}: {self.problem}")]
        lines += [_wrap_with_label(f"  {number:2}. ", step) for number, step in enumerate(self.steps, start=1)]
        details = {"expected:": self.expected, "observed:": self.observed, "usual fix:": self.fix}
        lines += [_wrap_with_label(f"  {label:11}", text) for label, text in details.items() if text]
        return "\n".join(lines)


@dataclass
class ProbeResults:
    """The results of a probe that is still running. `ProbeReport` explains the fields."""

    tool: str
    settle_s: float = 0
    passed: list[ProbeCheck] = field(default_factory=list)
    findings: list[ProbeFinding] = field(default_factory=list)
    skipped: dict[ProbeCheck, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    lags_s: dict[str, float] = field(default_factory=dict)
    calls: int = 0
    undos: int = 0
    left_behind: str = "unknown. Check the backend"
    incomplete: str = ""
    network: str = ""

    @property
    def failed(self) -> list[ProbeCheck]:
        return [finding.check for finding in self.findings]

    def add_pass(self, check: ProbeCheck) -> None:
        """Record a pass, unless the check already failed in another scenario."""
        if check not in (*self.passed, *self.failed):
            self.passed.append(check)

    def add_finding(self, finding: ProbeFinding) -> None:
        """Record the first failure of a check."""
        if finding.check in self.passed:
            self.passed.remove(finding.check)
        if finding.check not in self.failed:
            self.findings.append(finding)

    def add_skip(self, check: ProbeCheck, reason: str) -> None:
        if check not in (*self.passed, *self.failed):
            self.skipped.setdefault(check, reason)

    def add_note(self, note: str) -> None:
        if note not in self.notes:
            self.notes.append(note)

    def __str__(self) -> str:
        counts = f"{len(self.findings)} failed, {len(self.passed)} passed, {len(self.skipped)} not run"
        headline = f"probe of {printable(self.tool)}: {counts}"
        problems = [str(finding) for finding in self.findings]
        if self.incomplete:
            problems.append(_wrap_with_label("INCOMPLETE ", f"the undo is not fully checked: {self.incomplete}"))
        return "\n\n".join([headline, *problems, "\n".join(self._format_summary())])

    def _format_summary(self) -> list[str]:
        rows = []
        if self.passed:
            rows.append(("passed:", ", ".join(check for check in ProbeCheck if check in self.passed)))
        for reason in dict.fromkeys(self.skipped.values()):
            checks = ", ".join(check for check, skip_reason in self.skipped.items() if skip_reason == reason)
            rows.append(("not run:", f"{checks} ({reason})"))
        if self.lags_s:
            lags = ", ".join(f"{reader} {lag_s:.2f} s" for reader, lag_s in self.lags_s.items())
            rows.append(("lag:", f"{lags}; settle is {self.settle_s:g} s"))
        if self.network:
            rows.append(("network:", self.network))
        rows += [("note:", note) for note in self.notes]
        rows.append(("real writes:", f"{self.calls} by the tool, {self.undos} by its undo"))
        rows.append(("left behind:", self.left_behind))
        return [_wrap_with_label(f"{label:13}", text) for label, text in rows]


class ProbeReport(str):
    """The result of a probe. Write `assert report.ok, report`: it is a `str` so that pytest does not truncate it.

    - `ok`: the effect was observed, no check failed, and the report is not `incomplete`.
    - `incomplete`: why some undo checks could not run and which arguments would enable them, or empty.
    - `passed`, `failed`: check names. `findings` explains the failures, and `skipped` the checks that did not run.
    - `notes`: observations that do not fail a check.
    - `network`: how many network faults were injected, and what they could not cover.
    - `lags_s`: the seconds until a write became visible to `observe`, `lookup` and `undo`.
    - `calls`, `undos`: how often the tool and its undo really ran. `left_behind`: what remains in the backend.
    """

    def __init__(self, results: ProbeResults) -> None:
        self.tool = results.tool
        self.ok = ProbeCheck.EFFECT in results.passed and not results.findings and not results.incomplete
        self.incomplete = results.incomplete
        self.network = results.network
        self.passed = results.passed
        self.failed = results.failed
        self.findings = results.findings
        self.skipped = results.skipped
        self.notes = results.notes
        self.lags_s = results.lags_s
        self.calls = results.calls
        self.undos = results.undos
        self.left_behind = results.left_behind

    def __bool__(self) -> bool:
        return self.ok

    def __repr__(self) -> str:
        return f"<{self.splitlines()[0]}>"


def _wrap_with_label(label: str, text: str) -> str:
    line = printable(" ".join(text.splitlines()))
    wrapper = textwrap.TextWrapper(_LINE_WIDTH, break_long_words=False, break_on_hyphens=False)
    wrapper.initial_indent = label
    wrapper.subsequent_indent = " " * len(label)
    return wrapper.fill(line)
