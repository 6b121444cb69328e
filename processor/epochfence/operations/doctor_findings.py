"""The findings of the doctor, ordered by severity. Each is a sentence that ends with what to do."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import Any, NamedTuple


class Severity(IntEnum):
    """The severity of a finding. The lowest value comes first."""

    CRITICAL = 0
    """Something does not work now or may be lost, or an effect may exist that should not."""
    WARNING = 1
    """Everything works, but one more fault would stop it, or it will soon stop."""
    NOTE = 2
    """Something could not be checked, is being repaired, or is good to know. No fault is known."""


class DiagnosisKind(StrEnum):
    """The kind of a fault."""

    MAY_STAND = "MAY_STAND"
    """Effects that may still exist. They come first, because they may cost money."""
    NOT_FINAL = "NOT_FINAL"
    REJECTED_SUCCESSES = "REJECTED_SUCCESSES"
    REJECTED_INPUTS = "REJECTED_INPUTS"
    COPY = "COPY"
    """The topics are a mirrored copy of another log."""
    CONTROLLER = "CONTROLLER"
    PARTITION_OFFLINE = "PARTITION_OFFLINE"
    TOO_FEW_IN_SYNC = "TOO_FEW_IN_SYNC"
    UNDER_REPLICATED = "UNDER_REPLICATED"
    INTERNAL_TOPIC = "INTERNAL_TOPIC"
    TOPIC = "TOPIC"
    BROKER = "BROKER"
    """A setting of a broker, or something that the cluster does not offer."""
    QUOTA = "QUOTA"
    CLOCK = "CLOCK"
    NO_PROCESSOR = "NO_PROCESSOR"
    STRANGER = "STRANGER"
    ASSIGNMENT = "ASSIGNMENT"
    STANDSTILL = "STANDSTILL"
    INPUT_DELETED = "INPUT_DELETED"
    OPEN_TRANSACTION = "OPEN_TRANSACTION"
    HANGING_TRANSACTION = "HANGING_TRANSACTION"
    REGISTRY = "REGISTRY"
    NOT_READY = "NOT_READY"
    WAITING_CALLS = "WAITING_CALLS"
    FILE = "FILE"
    """A fault of a log in a file, or of its place."""
    NOT_EXAMINED = "NOT_EXAMINED"


class Diagnosis(NamedTuple):
    """A fault. `about` is a topic, `topic[partition]`, a slot or an address."""

    severity: Severity
    kind: DiagnosisKind
    about: str
    sentence: str

    def __str__(self) -> str:
        return f"{self.severity.name:<8} {self.about}: {self.sentence}"

    def to_json(self) -> dict[str, str]:
        """The finding as JSON data, with its severity and its kind as texts."""
        return {
            "severity": self.severity.name,
            "kind": str(self.kind),
            "about": self.about,
            "sentence": self.sentence,
        }


@dataclass
class Examination:
    """The result of an examination: facts and faults."""

    bootstrap: str
    facts: dict[str, Any] = field(default_factory=dict)
    """Values of the cluster, good or bad: brokers, group, lag, transactions."""
    findings: list[Diagnosis] = field(default_factory=list)

    def add(self, findings: Iterable[Diagnosis]) -> None:
        """Add findings, and keep the list sorted."""
        self.findings = sorted([*self.findings, *findings], key=_order)

    @property
    def well(self) -> bool:
        """Whether there is no known fault."""
        return all(finding.severity is Severity.NOTE for finding in self.findings)

    def to_json(self) -> dict[str, Any]:
        """The whole examination as JSON data: whether all is well, the facts, and the findings."""
        findings = [finding.to_json() for finding in self.findings]
        return {"well": self.well, "bootstrap": self.bootstrap, **self.facts, "findings": findings}


def _order(finding: Diagnosis) -> tuple[bool, Diagnosis]:
    comes_first = finding.kind is DiagnosisKind.MAY_STAND and finding.severity is Severity.CRITICAL
    return not comes_first, finding
