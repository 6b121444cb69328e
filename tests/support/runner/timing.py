"""A pytest plugin that records each test's CPU time in the JUnit report, and the list of the slowest files.

The time includes the processes that a test starts. It excludes containers, and daemons that outlive their parent.
"""

import os
import sys
import time
import xml.etree.ElementTree as ET
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable
from contextlib import suppress
from pathlib import Path

import pytest

PROPERTY = "cpu_s"
SLOWEST_FILES = 30
_SCAN_EVERY_S = 0.5
"""A scan of /proc takes longer than most unit tests."""


def _has_children() -> bool:
    """Whether a scan of /proc can find any."""
    if sys.platform != "linux":
        return False
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def measure_descendants() -> float:
    """The CPU seconds of this process's descendants. Without /proc, only those that have ended count."""
    children = defaultdict(list)
    for process in Path("/proc").glob("[0-9]*") if _has_children() else ():
        with suppress(OSError, IndexError):  # it has ended
            fields = (process / "stat").read_bytes().rpartition(b")")[2].split()
            children[int(fields[1])].append((int(process.name), sum(map(int, fields[11:15]))))
    total_ticks = 0
    parents = [os.getpid()]
    while parents:
        for child, ticks in children[parents.pop()]:
            total_ticks += ticks
            parents.append(child)
    ended = os.times()
    return total_ticks / os.sysconf("SC_CLK_TCK") + ended.children_user + ended.children_system


class Recorder:
    """Charges each test with the CPU time since the end of the previous one."""

    def __init__(self) -> None:
        self._charged_s = 0.0
        self._descendants_s = 0.0
        self._next_scan_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._charged_s = self._measure()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item) -> Generator[None, None, None]:
        try:
            return (yield)
        finally:
            total_s = self._measure()
            item.user_properties.append((PROPERTY, round(max(0, total_s - self._charged_s), 4)))
            self._charged_s = total_s

    def _measure(self) -> float:
        if time.monotonic() >= self._next_scan_s:
            self._descendants_s = measure_descendants()
            self._next_scan_s = time.monotonic() + _SCAN_EVERY_S
        return time.process_time() + self._descendants_s


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("xmlpath"):
        config.pluginmanager.register(Recorder())


def list_slowest_files(reports: Iterable[Path]) -> list[str]:
    """A table of the files in these JUnit reports that took the most CPU time."""
    cpu_s: Counter[str] = Counter()
    wall_s: Counter[str] = Counter()
    for report in reports:
        for case in ET.parse(report).iter("testcase"):
            module = [part for part in case.get("classname", "").split(".") if not part.startswith("Test")]
            name = f"{report.stem:<12}{'/'.join(module)}.py"
            wall_s[name] += float(case.get("time", 0))
            cpu_s[name] += sum(float(found.get("value")) for found in case.iterfind(f".//*[@name='{PROPERTY}']"))
    rows = [f"{seconds:6.0f}{wall_s[name]:7.0f}  {name}" for name, seconds in cpu_s.most_common(SLOWEST_FILES)]
    return [" CPU s wall s  suite       file", *rows]
