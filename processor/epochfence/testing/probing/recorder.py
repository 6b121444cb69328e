"""Records the outcome of each check of a probe: a pass, a skip, or a finding with the steps that led to it.

A scenario runs inside `run_check`. It returns to pass, and raises one of the errors below otherwise.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from epochfence.errors import PortableError
from epochfence.testing.probing.report import ProbeCheck, ProbeFinding, ProbeResults


@dataclass(eq=False)
class CheckFailedError(PortableError):
    """The current check failed. If `fix` is empty, the report shows the check's default fix followed by `hint`."""

    problem: str
    expected: str = ""
    observed: str = ""
    fix: str = ""
    hint: str = ""
    steps: tuple[str, ...] = ()  # the steps to report, if not those of the current scenario


class CheckSkippedError(Exception):
    """The current check cannot tell whether the tool is right. The message says why."""


class ProbeStoppedError(PortableError):
    """User code hung, or `observe` or `reset` raised. The probe stops because later checks would be unreliable."""

    def __init__(self, problem: str, fix: str) -> None:
        super().__init__(problem)
        self.fix = fix


class ProbeRecorder:
    """With `stops_at_failure`, a failed check ends the probe, so that a wrong undo does no further harm."""

    def __init__(
        self, results: ProbeResults, default_fixes: Mapping[ProbeCheck, str], *, stops_at_failure: bool = False
    ) -> None:
        self.results = results
        self.steps: list[str] = []  # of the current scenario
        self.unexercised: set[ProbeCheck] = set()
        """Checks that cannot pass yet, because their scenario may return without having tested anything."""
        self._default_fixes = default_fixes
        self._stops_at_failure = stops_at_failure
        self._last_failure: CheckFailedError | None = None

    @contextmanager
    def run_check(self, check: ProbeCheck, *, record_pass: bool = True) -> Iterator[None]:
        """Record the block's outcome under `check`. A failure counts only for the innermost check.

        Use `record_pass=False` if the block covers only part of the check.
        """
        try:
            yield
        except CheckFailedError as failure:
            if failure is not self._last_failure:
                self.record_failure(check, failure)
            if self._stops_at_failure:
                self._last_failure = failure
                raise
        except CheckSkippedError as reason:
            self.results.add_skip(check, str(reason))
        except ProbeStoppedError as stop:
            if str(stop) not in (finding.problem for finding in self.results.findings):
                self.record_failure(check, CheckFailedError(str(stop), fix=stop.fix))
            raise
        else:
            if record_pass and check not in self.unexercised:
                self.results.add_pass(check)

    def record_failure(self, check: ProbeCheck, failure: CheckFailedError) -> None:
        fix = failure.fix or f"{self._default_fixes[check]} {failure.hint}".strip()
        steps = failure.steps or tuple(self.steps)
        self.results.add_finding(ProbeFinding(check, failure.problem, steps, failure.expected, failure.observed, fix))

    def record_step(self, step: str) -> None:
        """Add a step to the scenario's trace, collapsing consecutive duplicates from polling."""
        if step not in self.steps[-1:]:
            self.steps.append(step)

    def skip_remaining(self, reason: str) -> None:
        """Give this reason to each check that has no outcome yet."""
        for check in ProbeCheck:
            self.results.add_skip(check, reason)

    def has_failed(self, *checks: ProbeCheck) -> bool:
        return any(check in self.results.failed for check in checks)
