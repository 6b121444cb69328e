"""Where a fault is acted out: three brokers, topics of its own, a load, processors, and a clock for the recovery.

A scenario is a function that is given a Stage, starts processors, and strikes while the load pours. What came of it is
for the independent checker to say, from the topics alone; the scenario says only what it has seen beside that.
"""

import threading
import time
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any

from confluent_kafka import TopicPartition

from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reconnect import ReconnectingConsumer
from epochfence.protocol.events import Event
from epochfence.settings import load_settings
from tests.chaos.brokers import Brokers
from tests.chaos.proxy import Proxy
from tests.support.independent.checker import Report, check_log
from tests.support.independent.codec import Codec
from tests.support.independent.log import Log, read_log
from tests.support.logs.load import Load, pouring
from tests.support.processes.processor_process import RunningProcessor
from tests.support.programs.held_processor import HeldProcessor
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import USUAL, Sandbox

PARTITIONS = 4
SETTLED_WITHIN_S = 120.0
AT_WORK_WITHIN_S = 30.0
"""After a fault of ordinary life, the processor and every client work again within this time."""
RESTART_LIMIT_S = (int(USUAL["session_timeout_ms"]) + int(USUAL["transaction_timeout_ms"])) / 1000
"""A slot that starts again must decide within the session timeout and the transaction timeout together."""
_RESTART_AFTER_S = 0.5
_FENCED, _FENCED_WAIT_S = 5, 5.0
_LOST = ("undecided",)
_DOUBLED = ("decided_twice", "decision_without_input")


@dataclass(frozen=True)
class Outcome:
    """A row of the table. Times are seconds from the fault; None where nothing had to recover."""

    fault: str
    inputs: int = 0
    lost: int = 0
    doubled: int = 0
    contradicted: int = 0
    first_s: float | None = None
    """To the first decision that was made and committed after the fault. Of several faults, the longest."""
    all_s: float | None = None
    """The same, until every partition had one."""
    limit_s: float | None = None
    """What `first_s` must not exceed."""
    remark: str = ""
    report: str = ""
    """What the checker found, where it found something."""
    failed: str = ""
    """Why it did not come to its end; empty when it did."""

    @property
    def ok(self) -> bool:
        """Without findings, to its end, and in time."""
        in_time = self.limit_s is None or (self.first_s is not None and self.first_s <= self.limit_s)
        return not (self.failed or self.lost or self.doubled or self.contradicted) and in_time


@dataclass(frozen=True)
class Strike:
    """When a fault was, and what is asked of the recovery."""

    at_s: float
    """Monotonic."""
    at_ms: int
    """Since 1970."""
    limit_s: float | None
    by_arrival: bool


def strike_now(limit_s: float | None = None, by_arrival: bool = False) -> Strike:
    """A strike at this moment."""
    return Strike(time.monotonic(), time.time_ns() // 1_000_000, limit_s, by_arrival)


@dataclass
class Stage:
    """What a scenario has."""

    brokers: Brokers
    proxy: Proxy
    sandbox: Sandbox
    load: Load
    watch: "Watch"
    strikes: list[Strike] = field(default_factory=list)
    keepers: list["Keeper"] = field(default_factory=list)
    poured: "Future[None] | None" = None
    """The load that pours."""
    sent: int = 0
    """Events that a scenario has sent beside the load."""
    read_whole_log: Callable[[], Log] | None = None
    """Set by a scenario that deletes records from Kafka."""

    def topic(self, name: str) -> str:
        """The full name of a topic."""
        return self.sandbox.prefix + name

    def processor(self, *, slot: str = "main", proxied: bool = False, workers: int = 1) -> RunningProcessor:
        """One that was started and has its partitions."""
        options = [] if workers == 1 else ["--workers", str(workers)]
        of = Cluster(self.proxy.bootstrap_servers, "proxied") if proxied else None
        processor = self.sandbox.processor(*options, slot=slot, of=of)
        processor.start()
        processor.wait_ready()
        return processor

    def held(self, point: str, *, slot: str = "main") -> HeldProcessor:
        """One with a point to hold it at."""
        processor = self.sandbox.held_processor(point, slot=slot)
        processor.start()
        processor.wait_ready()
        return processor

    def unattended(self, *, proxied: bool = True) -> RunningProcessor:
        """`epochfence run`, by way of the proxy, as a person starts it: nobody starts it again."""
        of = Cluster(self.proxy.bootstrap_servers, "proxied") if proxied else None
        processor = self.sandbox.processor(of=of, parent=True)
        processor.start()
        processor.wait_ready()
        return processor

    def told_of(self, processor: RunningProcessor) -> str:
        """What became of an unattended one, for a remark. Fails where it has ended."""
        assert processor.exit_code is None, f"the processor ended with {processor.exit_code}{processor.excerpt()}"
        said = processor.stderr.read_text("utf-8", "replace")
        ends, anew = said.count('"worker ended"'), said.count("a new producer takes over the transactional id")
        return f"its parent restarted the worker {times(ends)}, and the worker replaced its producer {times(anew)}"

    def keep(self, processor: RunningProcessor) -> "Keeper":
        """See to it that it is started again whenever it ends, as a service manager would."""
        keeper = Keeper(processor)
        self.keepers.append(keeper)
        return keeper

    @contextmanager
    def pouring(self, *, new_calls: int = 6, pause_s: float = 0.15) -> Iterator[None]:
        """A load that pours, and of which something is decided already."""
        with self.pouring_late(new_calls=new_calls, pause_s=pause_s):
            self.decided_more(150)
            yield

    @contextmanager
    def pouring_late(self, *, new_calls: int = 6, pause_s: float = 0.15) -> Iterator[None]:
        """A load that pours before any processor is there."""
        with pouring(self.load, new_calls=new_calls, pause_s=pause_s) as self.poured:
            yield

    def send(self, events: Iterable[Event]) -> list[int]:
        """Events beside the load, one after another, which are inputs too. Returns their offsets."""
        offsets = [self.sandbox.send(event) for event in events]
        self.sent += len(offsets)
        return offsets

    def send_values(self, topic: str, records: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Keys and values beside the load, which are inputs too."""
        kept = list(records)
        self.sandbox.send_raw(topic, kept)
        self.sent += len(kept)

    @property
    def total(self) -> int:
        """Inputs that must have a decision."""
        return self.load.total + self.sent

    def verdicts(self) -> Counter[tuple[str, str]]:
        """Decisions by what their call_id begins with, up to a dash, and their verdict."""
        return self._told_of("verdict")

    def reasons(self) -> Counter[tuple[str, str]]:
        """The same by their reason."""
        return self._told_of("reason")

    def _told_of(self, field_name: str) -> Counter[tuple[str, str]]:
        return Counter((told["call_id"].partition("-")[0], told[field_name]) for _, told in self._told())

    def dated_off(self, by_s: int) -> int:
        """Decisions whose own date is off from the broker's by so many seconds or more."""
        return sum(abs(told["decided_at_ms"] - at_ms) >= by_s * 1000 for at_ms, told in self._told())

    def _told(self) -> Iterator[tuple[int, dict[str, Any]]]:
        """Of each committed decision the broker's date, and what it says."""
        codec = Codec()
        for part in self.sandbox.read("decisions"):
            for record in part:
                yield record.timestamp_ms, codec.decode("decision", record.value)

    def decided_more(self, count: int) -> None:
        """Wait for so many more decisions."""
        before = self.watch.count
        self.until(lambda: self.watch.count >= before + count, f"{count} more decisions")

    def said(self) -> str:
        """What the kept processors wrote last, for a failure's message."""
        return "".join(keeper.processor.excerpt() for keeper in self.keepers)

    def strike(self, *, limit_s: float | None = None, by_arrival: bool = False) -> None:
        """The fault is now. `by_arrival`: somebody's clock is wrong, so what arrives from now on is new."""
        self.strikes.append(strike_now(limit_s, by_arrival))

    def recovered(self) -> None:
        """Wait until every partition has decided something since the last strike."""
        last = self.strikes[-1]
        self.until(lambda: self.watch.recovery(last)[1] is not None, "every partition has decided something since")

    def all_decided(self) -> None:
        """Wait until all that was sent is decided."""
        self.until(lambda: self.watch.count >= self.total, "all that was sent is decided")

    def until(self, seen: Callable[[], bool], what: str) -> None:
        """Wait for a condition, while the load pours. Fails with what it looks like when it does not come."""
        deadline = time.monotonic() + SETTLED_WITHIN_S
        while not seen():
            if self.poured is not None and self.poured.done():
                self.poured.result()  # a wave that failed: no more comes
            if time.monotonic() > deadline:
                so_far = f"{self.load.committed.total()} sent by the load, {self.watch.count} decided"
                raise AssertionError(f"not within {SETTLED_WITHIN_S:.0f} s: {what}; {so_far}{self.said()}")
            time.sleep(0.02)

    # ---- the end --------------------------------------------------------------------------------------------------

    def settle(self) -> Report:
        """Wait until all that was sent is decided, stop what runs, and have it checked."""
        self.all_decided()
        for keeper in self.keepers:
            keeper.release()
        self.sandbox.stop_all()
        log = self.read_whole_log() if self.read_whole_log else read_log(self.sandbox.bootstrap, self.sandbox.prefix)
        for name, partitions in log.topics.items():
            assert not any(partitions[PARTITIONS:]), f"{name} has records beyond the pinned count"
            del partitions[PARTITIONS:]
        return check_log(log)

    def let_go(self) -> None:
        """However it ended: no fault any more, and nobody is started again."""
        self.proxy.calm()
        for keeper in self.keepers:
            keeper.release()
            print(*keeper.last_words(), sep="\n", flush=True)

    def outcome(self, fault: str, report: Report, remark: str, *, may_tear: bool = False) -> Outcome:
        """The row of this fault. Unless a transaction `may_tear`, a void decision counts as doubled."""
        kinds = report.kinds()
        # What was acknowledged and is not in the topics is lost too, though no processor is to blame.
        vanished = max(0, self.total - report.counts["inputs"])
        times = [(strike, self.watch.recovery(strike)) for strike in self.strikes]
        firsts = [first for _, (first, _) in times if first is not None]
        alls = [last for _, (_, last) in times if last is not None]
        limits = [strike.limit_s for strike, _ in times if strike.limit_s is not None]
        void = report.counts["void decisions"]
        unexcused = 0 if may_tear else void
        return Outcome(
            fault,
            report.counts["inputs"],
            sum(kinds[kind] for kind in _LOST) + vanished,
            sum(kinds[kind] for kind in _DOUBLED) + unexcused,
            sum(count for kind, count in kinds.items() if kind not in (*_LOST, *_DOUBLED)),
            max(firsts, default=None),
            max(alls, default=None),
            min(limits, default=None),
            f"{remark}; {void} decisions were void, and made again" if void else remark,
            "" if report.ok and not unexcused else str(report),
        )


def times(count: int) -> str:
    """A count, for a remark."""
    return "once" if count == 1 else f"{count} times"


class Keeper:
    """Starts a processor again when it ends, a moment later, or 5 s later after it was fenced; counts the ends."""

    def __init__(self, processor: RunningProcessor) -> None:
        self.processor = processor
        self.ends: list[int] = []
        """The exit codes of those that ended by themselves or were killed."""
        self._released = threading.Event()
        self._thread = threading.Thread(target=self._tend, daemon=True)
        self._thread.start()

    def _tend(self) -> None:
        while not self._released.wait(0.02):
            code = self.processor.exit_code
            if code is None:
                continue
            self.ends.append(code)
            if self._released.wait(_FENCED_WAIT_S if code == _FENCED else _RESTART_AFTER_S):
                return
            self.processor.start()

    def last_words(self) -> list[str]:
        """Why it left, each time, and which partitions were halted."""
        lines = self.processor.stderr.read_text("utf-8", "replace").splitlines()
        return [line for line in lines if line.startswith("epochfence: ") or '"partition halted"' in line]

    def release(self) -> None:
        """From now on it is left alone."""
        self._released.set()
        self._thread.join()

    def told(self) -> str:
        """Which exit codes there were, for a remark."""
        codes = [f"{code} ({times(self.ends.count(code))})" for code in sorted(set(self.ends))]
        told = f"exit code {', '.join(codes)}" if codes else "kept running"
        taken_over = self.processor.stderr.read_text("utf-8", "replace").count(
            "a new producer takes over the transactional id"
        )
        return told + (f", new producer ({times(taken_over)})" if taken_over else "")


class Watch:
    """Reads committed decisions as they come, in a thread, and remembers when each did."""

    def __init__(self, bootstrap_servers: str, prefix: str) -> None:
        settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
        self._consumer = ReconnectingConsumer(reader_config(settings, bootstrap_servers))
        self._consumer.assign([TopicPartition(f"{prefix}decisions", number, 0) for number in range(PARTITIONS)])
        self._seen: list[tuple[int, int, float]] = []
        """(partition, broker timestamp in ms, monotonic seconds of its arrival)."""
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._read, name="watch", daemon=True)

    def __enter__(self) -> "Watch":
        self._thread.start()
        return self

    def __exit__(self, *_: Any) -> None:
        self._over.set()
        self._thread.join()
        self._consumer.close()

    @property
    def count(self) -> int:
        """Committed decisions so far."""
        return len(self._seen)

    def _read(self) -> None:
        while not self._over.is_set():
            for one in self._consumer.poll_batch(10_000, 0.05):
                if one.error() is None:
                    self._seen.append((one.partition() or 0, one.timestamp()[1], time.monotonic()))

    def recovery(self, strike: Strike) -> tuple[float | None, float | None]:
        """Seconds from a strike to the first decision that was written after it, and to one in every partition."""
        first: dict[int, float] = {}
        for partition, timestamp_ms, arrived_s in self._seen[bisect(self._seen, strike.at_s, key=itemgetter(2)) :]:
            if strike.by_arrival or timestamp_ms > strike.at_ms:
                first.setdefault(partition, arrived_s - strike.at_s)
        whole = max(first.values()) if len(first) == PARTITIONS else None
        return min(first.values(), default=None), whole


Scenario = Callable[[Stage], str]
"""Acts a fault out, and returns a remark for the table, which may be empty."""
