"""Collects the results of `mcp probe`, in the same report format as the probe for Python tools."""

from collections.abc import Iterator
from contextlib import contextmanager

from epochfence.stories.probe_report import ProbeCheck, ProbeFinding, ProbeReport, ProbeResults

_FIXES = {
    ProbeCheck.UNDO_WITH_ANSWER: (
        "Correct undo and undo_arguments, so that they remove exactly what the call has made, or write back what "
        "`before` has read."
    ),
    ProbeCheck.UNDO_SPARES_EQUAL_CALL: (
        "If the second call's effect remains, correct undo and undo_arguments. If the first call's is gone, read the "
        'old state with `before`, and delete only a new thing with undo_new. Or use in_doubt = "finish".'
    ),
    ProbeCheck.UNDO_LATE_EFFECT: "The undo also runs before the effect: name the server's 'not found' in `absent`.",
    ProbeCheck.NETWORK_FAULTS: (
        "Match the errors that have no isError with `failed`, and only true refusals with `harmless`. If a failure "
        "reads exactly like a success, the server must be corrected."
    ),
}


class ProbeRecorder:
    def __init__(self, tool: str, failure_type: type[Exception]) -> None:
        self.results = ProbeResults(tool)
        self.steps: list[str] = []
        self.exercised: set[ProbeCheck] = set()
        """The checks in which an undo was really sent after a visible effect. No other check can pass."""
        self.skip_reasons: dict[ProbeCheck, str] = {}
        self.calls_not_undone: list[str] = []  # sent, and not yet known to be undone
        self.writing_reads: list[str] = []  # each `--read` after which the state differed
        self._failure_type = failure_type
        self._last_recorded_error: Exception | None = None

    @contextmanager
    def checking(self, check: ProbeCheck) -> Iterator[None]:
        """Record the block's result. A `failure_type` error fails only the innermost check, and propagates."""
        try:
            yield
        except self._failure_type as error:
            if error is not self._last_recorded_error:
                self._last_recorded_error = error
                self.fail(check, str(error))
            raise
        if check in self.exercised:
            self.results.add_pass(check)

    def fail(self, check: ProbeCheck, problem: str) -> None:
        self.results.add_finding(ProbeFinding(check, problem, tuple(self.steps), fix=_FIXES[check]))

    def build_report(self, *, is_effect_observed: bool) -> ProbeReport:
        """Build the final report. Passes count only if a read tool observed the call's effect."""
        results = self.results
        reason = "no undo ran after a visible effect"
        if results.incomplete or not is_effect_observed:
            results.passed.clear()
            reason = "correct --read first" if results.incomplete else "no reading shows the effect: use --read"
        if results.findings:
            reason = "correct the failed checks first"
        if is_effect_observed:
            results.add_pass(ProbeCheck.EFFECT)
        for check in (ProbeCheck.EFFECT, *_FIXES):
            results.add_skip(check, self.skip_reasons.get(check, reason))
        for check in ProbeCheck:  # `add_skip` keeps an earlier result or reason
            results.add_skip(check, "only the probe of Python tools has this check")
        if not_undone := self.writing_reads + self.calls_not_undone:
            results.left_behind = f"check the backend for the effects of {'; '.join(not_undone)}"
        elif not results.calls:
            results.left_behind = "nothing"
        elif is_effect_observed and not results.incomplete:
            results.left_behind = "nothing that the readings show"
        return ProbeReport(results)
