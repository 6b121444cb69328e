"""Computes the bars of a report's charts. The template report.html draws them."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from epochfence.audit.report import Bucket, Counts, Report
from epochfence.audit.times import when
from epochfence.protocol.vocabulary import Verdict

VERDICTS = (Verdict.OPEN, Verdict.COMMIT, Verdict.SETTLE, Verdict.FENCE, Verdict.ESCALATE, Verdict.REJECT)
_REASONS = 6
"""This many reasons of rejections have a colour of their own, the most frequent ones."""
_HEIGHT = 100
_GAP = 0.15
"""The gap between bars, as a part of a bar's width."""


class _Key(NamedTuple):
    part: int
    name: str
    total: int


class _Box(NamedTuple):
    part: int
    x: str
    y: str
    width: str
    height: str


class _Bar(NamedTuple):
    told: str
    boxes: list[_Box]


class Chart(NamedTuple):
    """A chart with one bar for each bucket. A bar has a part for each name."""

    about: str
    highest: int
    keys: list[_Key]
    bars: list[_Bar]
    width: int
    height: int
    ends_ms: list[int]


def charts(report: Report, buckets: Sequence[Bucket]) -> Iterator[Chart]:
    """The charts that have something to show."""
    rejections = [str(reason) for (verdict, reason), _ in report.decided.most_common() if verdict is Verdict.REJECT]
    named = rejections[:_REASONS]
    for about, names, split in (
        ("Decisions by verdict", [str(verdict) for verdict in VERDICTS], by_verdict),
        ("Rejections by reason", [*named, "others"], _by_reason(named)),
    ):
        parts = [split(bucket.counts) for bucket in buckets]
        highest = max(map(sum, parts), default=0)
        if highest:
            keys = [_Key(number, name, sum(part[number] for part in parts)) for number, name in enumerate(names)]
            bars = [
                _Bar(f"{when(bucket.start_ms)}: {_counts_in_words(names, part)}", list(_boxes(number, part, highest)))
                for number, (bucket, part) in enumerate(zip(buckets, parts, strict=True))
                if any(part)
            ]
            ends_ms = [buckets[0].start_ms, buckets[-1].start_ms][: len(buckets)]
            yield Chart(about, highest, [key for key in keys if key.total], bars, len(parts), _HEIGHT, ends_ms)


def _boxes(number: int, part: Sequence[int], highest: int) -> Iterator[_Box]:
    """The boxes of a bar, from the bottom up."""
    top = float(_HEIGHT)
    for kind, count in enumerate(part):
        if count:
            height = max(_HEIGHT * count / highest, 0.7)  # so that one among thousands is visible
            top = max(top - height, 0)
            yield _Box(kind, f"{number + _GAP / 2:g}", f"{top:g}", f"{1 - _GAP:g}", f"{height:g}")


def _counts_in_words(names: Sequence[str], part: Sequence[int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in zip(names, part, strict=True) if count)


def by_verdict(counts: Counts) -> list[int]:
    """The number of decisions for each of VERDICTS."""
    return [sum(count for (verdict, _), count in counts.items() if verdict is one) for one in VERDICTS]


def _by_reason(named: Sequence[str]) -> Callable[[Counts], list[int]]:
    def split(counts: Counts) -> list[int]:
        parts = [0] * (len(named) + 1)
        for (verdict, reason), count in counts.items():
            if verdict is Verdict.REJECT:
                parts[named.index(str(reason)) if str(reason) in named else -1] += count
        return parts

    return split
