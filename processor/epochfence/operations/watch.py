"""`epochfence watch`: deliver an alert for each escalated call, at least once, to every receiver.

A call is escalated when it needs an operator, and a `Story` is its summary. A receiver prints the alert, runs a command
or calls a webhook.

On startup, all currently escalated calls are alerted, so nothing is lost while no watcher runs. The optional state file
suppresses duplicates of the alerts that all receivers have accepted.

An *all-clear* reports that an alerted call has been closed. It is opt-in, because older receivers would mistake it for
an alert. The state file also tracks the alerts that still await their all-clear.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.errors import UsageError
from epochfence.operations.watch_rejections import RejectionAlarm, RejectionWatch
from epochfence.operations.watch_webhooks import AlarmSubject, NotTakenError, Receiver
from epochfence.protocol.conventions.relations import undo_id
from epochfence.stories import Story
from epochfence.system.backoff import backoff
from epochfence.system.files import replace_file

_RETRY_FIRST_S = 1.0
_RETRY_MAX_S = 60.0
_NO_CALL = "\0"
"""Prefixes the pseudo call id of a rejected-input alert, which gets no all-clear. No real id starts with NUL."""
_FAILURES_IN_A_ROW = 3
"""After this many, the receiver is presumed down, and its remaining alerts wait for the next round."""


class _Alarm(NamedTuple):
    """Identifies an alert. `incarnation` distinguishes reuses of a call id, and `since_ms` repeated escalations."""

    incarnation: int | None
    since_ms: int
    call_id: str

    @classmethod
    def of(cls, story: Story) -> "_Alarm":
        return cls(story.incarnation, story.changed_at_ms, story.call_id)

    @classmethod
    def of_rejections(cls, rejections: RejectionAlarm) -> "_Alarm":
        return cls(None, rejections.hour_ms, _NO_CALL + " ".join(rejections.group.kind))

    @classmethod
    def parse(cls, text: str) -> "_Alarm":
        incarnation, since_ms, call_id = text.split(" ", 2)
        return cls(None if incarnation == "None" else int(incarnation), int(since_ms), call_id)

    def __str__(self) -> str:
        return f"{self.incarnation} {self.since_ms} {self.call_id}"

    @property
    def call(self) -> tuple[str, int | None]:
        return self.call_id, self.incarnation


class _AlarmState(NamedTuple):
    """The content of the state file."""

    told: set[_Alarm]
    """Active alerts that all receivers have accepted."""
    uncleared: set[_Alarm]
    """Alerts for which at least one receiver is still owed an all-clear."""


class _ReceiverQueue:
    """The delivery and backoff state of one receiver."""

    def __init__(self, receiver: Receiver, memory: _AlarmState) -> None:
        self.receiver = receiver
        self.told = set(memory.told)
        known = memory.told | memory.uncleared
        self.uncleared = {alarm.call: alarm for alarm in known if not alarm.call_id.startswith(_NO_CALL)}
        self.failed: dict[_Alarm, float] = {}
        """When each message last failed. Failed messages are retried last, so that they cannot block the others."""
        self.failed_rounds = 0
        self.next_at_s = 0.0

    def due(self, waiting: Mapping[_Alarm, AlarmSubject], ended: Mapping[_Alarm, Story]) -> dict[_Alarm, AlarmSubject]:
        """Return the undelivered messages. All-clears go first, because a new alert may reuse the call id."""
        all_clears = {alarm: ended[alarm] for alarm in self.uncleared.values() if alarm in ended}
        return all_clears | {alarm: story for alarm, story in waiting.items() if alarm not in self.told}

    def note_taken(self, alarm: _Alarm, story: AlarmSubject) -> None:
        if isinstance(story, RejectionAlarm):
            self.told.add(alarm)
        elif story.state.is_open:
            self.told.add(alarm)
            self.uncleared[alarm.call] = alarm
        else:
            self.uncleared.pop(alarm.call, None)


class Alarms:
    """Delivers alerts, and optionally all-clears, to all receivers. Delivery problems are reported to `notify`.

    Raises UsageError if the state file cannot be read or written.
    """

    def __init__(
        self,
        waiting: EscalatedCalls,
        receivers: Sequence[Receiver],
        state_file: Path | None,
        notify: Callable[[str], None],
        *,
        all_clear: bool = False,
        rejections: RejectionWatch | None = None,
    ) -> None:
        self._rejections = rejections
        self._waiting = waiting
        self._file = state_file
        self._notify = notify
        self._gives_all_clear = all_clear
        if state_file is None:
            self._saved = _AlarmState(set(), set())
        else:
            self._saved = _read(state_file)
        self._queues = [_ReceiverQueue(receiver, self._saved) for receiver in receivers]
        self._ended: dict[_Alarm, Story] = {}
        self._seen_open: set[_Alarm] = set()
        """Inactive alerts whose undo was being retried when last checked. Skipped until a new decision arrives."""
        # Fail before sending any alert if the file is not writable.
        self._save(self._saved)

    def tell(self, log_options: str = "", stopping: Callable[[], bool] = lambda: False) -> int:
        """Read new decisions and send the pending messages. Return how many remain undelivered.

        `log_options` holds the CLI options that select this log, for the commands suggested in alerts.
        """
        self._waiting.refresh(self._look_again_at)
        waiting: dict[_Alarm, AlarmSubject] = {_Alarm.of(story): story for story in self._waiting.summaries}
        if self._rejections is not None:
            waiting |= {_Alarm.of_rejections(each): each for each in self._rejections.refresh()}
        if self._gives_all_clear:
            self._find_ended(waiting)
        for story in (*waiting.values(), *self._ended.values()):
            story.log_options = log_options
        for queue in self._queues:
            queue.told &= waiting.keys()
            if time.monotonic() >= queue.next_at_s:
                self._give(queue, queue.due(waiting, self._ended), stopping)
            if not self._gives_all_clear:
                queue.uncleared.clear()
        memory = _AlarmState(set(waiting).intersection(*(queue.told for queue in self._queues)), self._uncleared())
        if memory != self._saved:
            self._save(memory)
        return len(waiting) - len(memory.told) + len(memory.uncleared & self._ended.keys())

    def _uncleared(self) -> set[_Alarm]:
        return {alarm for queue in self._queues for alarm in queue.uncleared.values()}

    def _look_again_at(self, call_id: str) -> None:
        """Handle a new decision on a call or its undo, which may have closed the call."""
        self._seen_open -= {alarm for alarm in self._seen_open if call_id in (alarm.call_id, undo_id(alarm.call_id))}

    def _find_ended(self, waiting: Mapping[_Alarm, AlarmSubject]) -> None:
        """Find out which alerted calls that are no longer escalated have been closed."""
        still_waiting = {alarm.call for alarm in waiting}
        left = {alarm for alarm in self._uncleared() if alarm.call not in still_waiting}
        self._ended = {alarm: story for alarm, story in self._ended.items() if alarm in left}
        self._seen_open &= left
        unknown = left - self._ended.keys() - self._seen_open
        if not unknown:
            return
        read = self._waiting.read_summaries({alarm.call_id for alarm in unknown}, min(a.since_ms for a in unknown))
        stories = {(story.call_id, story.incarnation): story for story in read}
        for alarm in unknown:
            story = stories.get(alarm.call)
            if story is None:
                self._drop(alarm)
            elif story.state.is_open:
                self._seen_open.add(alarm)
            else:
                self._ended[alarm] = story

    def _drop(self, alarm: _Alarm) -> None:
        self._notify(f"call {alarm.call_id!r} gets no all-clear: its decisions are not in the log any more")
        for queue in self._queues:
            queue.uncleared.pop(alarm.call, None)

    def _give(self, queue: _ReceiverQueue, due: Mapping[_Alarm, AlarmSubject], stopping: Callable[[], bool]) -> None:
        """Send the pending messages to one receiver, backing off exponentially after a failed round."""
        queue.failed = {alarm: at_s for alarm, at_s in queue.failed.items() if alarm in due}
        in_a_row = 0
        taken = 0
        why = ""
        for alarm in sorted(due, key=lambda alarm: queue.failed.get(alarm, 0)):
            if in_a_row >= _FAILURES_IN_A_ROW or stopping():
                break
            try:
                queue.receiver(due[alarm])
            except NotTakenError as error:
                in_a_row += 1
                why = str(error)
                queue.failed[alarm] = time.monotonic()
            else:
                in_a_row = 0
                taken += 1
                queue.failed_rounds = 0
                queue.note_taken(alarm, due[alarm])
        delay_s = backoff(queue.failed_rounds, _RETRY_FIRST_S, _RETRY_MAX_S) if why else 0.0
        queue.failed_rounds = queue.failed_rounds + 1 if why else 0
        queue.next_at_s = time.monotonic() + delay_s
        if why:
            self._notify(f"{why}. Calls that it has not taken yet: {len(due) - taken:,}")

    def _save(self, memory: _AlarmState) -> None:
        if self._file is not None:
            try:
                replace_file(self._file, json.dumps(_as_json(memory)), durable=True)
            except OSError as error:
                raise UsageError(f"cannot write {self._file}: {error.strerror}") from None
        self._saved = memory


def _as_json(memory: _AlarmState) -> dict[str, list[str]]:
    content = {"told": sorted(map(str, memory.told))}
    if memory.uncleared - memory.told:
        content["uncleared"] = sorted(map(str, memory.uncleared - memory.told))
    return content


def _read(path: Path) -> _AlarmState:
    """Load the state file, treating a missing one as empty. Raises UsageError if it is unreadable or invalid."""
    if path.exists() and not path.is_file():
        raise UsageError(f"{path} is no plain file: name another one with --state")
    try:
        content = json.loads(path.read_bytes() or b'{"told": []}')
        return _AlarmState(
            set(map(_Alarm.parse, content["told"])), set(map(_Alarm.parse, content.get("uncleared", ())))
        )
    except FileNotFoundError:
        return _AlarmState(set(), set())
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise UsageError(f"{path} is no state file of `epochfence watch`: name another file, or delete it") from None
