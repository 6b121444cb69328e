"""What `mcp probe` has really seen and left behind, which decides whether its passes count.

The probe chooses its own reads, and they may show nothing. Equal states then prove nothing, so a check passes only if
an undo was really sent after a visible effect.
"""

from epochfence.testing.probing.recorder import ProbeRecorder
from epochfence.testing.probing.report import ProbeCheck, ProbeReport, ProbeResults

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


class Evidence:
    def __init__(self, tool: str) -> None:
        self.recorder = ProbeRecorder(ProbeResults(tool), _FIXES, stops_at_failure=True)
        self.recorder.unexercised.update(_FIXES)
        self.skip_reasons: dict[ProbeCheck, str] = {}
        self.calls_not_undone: list[str] = []  # sent, and not yet known to be undone
        self.writing_reads: list[str] = []  # each `--read` after which the state differed

    def build_report(self, *, is_effect_observed: bool) -> ProbeReport:
        """Build the final report. Passes count only if a read tool observed the call's effect."""
        results = self.recorder.results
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
        self.recorder.skip_remaining("only the probe of Python tools has this check")
        if not_undone := self.writing_reads + self.calls_not_undone:
            results.left_behind = f"check the backend for the effects of {'; '.join(not_undone)}"
        elif not results.calls:
            results.left_behind = "nothing"
        elif is_effect_observed and not results.incomplete:
            results.left_behind = "nothing that the readings show"
        return ProbeReport(results)
