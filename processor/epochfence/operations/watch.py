"""`epochfence watch`: deliver an alert for each escalated or overdue call, at least once, to every receiver.

A call is escalated when it needs an operator, and overdue when no program has ended it in time (protocol/overdue.py). A
receiver prints the alert, runs a command or calls a webhook.

On startup, all such calls are alerted at once, so nothing is lost while no watcher runs. The optional state file
suppresses duplicates of the alerts that all receivers have accepted, for as long as the receivers stay the same.

An *all-clear* reports that an alerted call has been closed. It is opt-in, because older receivers would mistake it for
an alert. The state file also tracks the alerts that still await their all-clear.
"""

import hashlib
import json
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.clients.alert_receivers import AlertSubject, NotTakenError, Receiver, RejectionAlert
from epochfence.clients.alert_tracker import AlertTracker
from epochfence.errors import UsageError
from epochfence.operations.watch_rejections import RejectionWatcher
from epochfence.stories.story import Story
from epochfence.system.clock import wall_clock_ms
from epochfence.system.files import replace_file
from epochfence.wire.call_names import to_undo_id

_REJECTION_PREFIX = "\0"
"""Prefixes the pseudo call id of a rejected-input alert, which gets no all-clear. No real id starts with NUL."""
_MAX_CONSECUTIVE_FAILURES = 3
"""After this many, the receiver is presumed down, and its remaining alerts wait for the next round."""


class _AlertId(NamedTuple):
    """Identifies an alert. `incarnation` distinguishes reuses of a call id, and `since_ms` repeated escalations."""

    incarnation: int | None
    since_ms: int
    call_id: str

    @classmethod
    def from_summary(cls, summary: Story) -> "_AlertId":
        return cls(summary.incarnation, summary.due_at_ms or summary.changed_at_ms, summary.call_id)

    @classmethod
    def from_rejections(cls, rejections: RejectionAlert) -> "_AlertId":
        return cls(None, rejections.hour_ms, _REJECTION_PREFIX + " ".join(rejections.group.kind))

    @classmethod
    def parse(cls, text: str) -> "_AlertId":
        incarnation, since_ms, call_id = text.split(" ", 2)
        return cls(None if incarnation == "None" else int(incarnation), int(since_ms), call_id)

    def __str__(self) -> str:
        return f"{self.incarnation} {self.since_ms} {self.call_id}"

    @property
    def call_key(self) -> tuple[str, int | None]:
        return self.call_id, self.incarnation


class _AlertState(NamedTuple):
    """The content of the state file."""

    delivered: set[_AlertId]  # active alerts that all receivers have accepted
    uncleared: set[_AlertId]  # alerts for which at least one receiver is still owed an all-clear


class _ReceiverQueue:
    def __init__(self, receiver: Receiver, state: _AlertState) -> None:
        self.receiver = receiver
        self.delivered = set(state.delivered)
        self.tracker = AlertTracker[_AlertId, AlertSubject]()
        alerts = state.delivered | state.uncleared
        self.tracker.uncleared = {alert for alert in alerts if not alert.call_id.startswith(_REJECTION_PREFIX)}
        self.keep_newest_uncleared()
        self.next_attempt_at_s = 0.0

    def update(self, active: Mapping[_AlertId, AlertSubject], closed: Mapping[_AlertId, Story]) -> None:
        """Find the undelivered messages. All-clears go first, because a new alert may reuse the call id."""
        self.delivered &= active.keys()
        all_clears = {alert: summary for alert, summary in closed.items() if alert in self.tracker.uncleared}
        alerts = {alert: subject for alert, subject in active.items() if alert not in self.delivered}
        self.tracker.replace_all(all_clears | alerts)

    def mark_delivered(self, alert: _AlertId, subject: AlertSubject) -> None:
        self.tracker.discard(alert)
        if isinstance(subject, RejectionAlert):
            self.delivered.add(alert)
        elif subject.state.is_open:  # an alert; the summary of a closed call is an all-clear
            self.delivered.add(alert)
            self.tracker.uncleared.add(alert)
        else:
            self.tracker.uncleared.discard(alert)

    def keep_newest_uncleared(self) -> None:
        """A call that was escalated twice gets one all-clear."""
        oldest_first = sorted(self.tracker.uncleared, key=lambda alert: alert.since_ms)
        self.tracker.uncleared = set({alert.call_key: alert for alert in oldest_first}.values())


class AlertDispatcher:
    """Delivers alerts, and optionally all-clears, to all receivers. Delivery problems are reported to `notify`.

    `destinations` are the receivers' commands and URLs. Raises UsageError if the state file cannot be read or written.
    """

    def __init__(
        self,
        escalated: EscalatedCalls,
        receivers: Sequence[Receiver],
        state_file: Path | None,
        notify: Callable[[str], None],
        *,
        destinations: Sequence[str] = (),
        all_clear: bool = False,
        rejections: RejectionWatcher | None = None,
        clock_ms: Callable[[], int] = wall_clock_ms,
    ) -> None:
        self._clock_ms = clock_ms
        self._rejections = rejections
        self._escalated = escalated
        self._state_file = state_file
        self._notify = notify
        self._sends_all_clear = all_clear
        self._receivers_id = _digest_destinations(destinations)
        self._saved_state = _AlertState(set(), set())
        if state_file is not None:
            self._saved_state = _load_state(state_file, self._receivers_id)
        self._queues = [_ReceiverQueue(receiver, self._saved_state) for receiver in receivers]
        self._closed: dict[_AlertId, Story] = {}
        self._still_open: set[_AlertId] = set()
        """Inactive alerts whose undo was being retried when last checked. Skipped until a new decision arrives."""
        # Fail before sending any alert if the file is not writable.
        self._save_state(self._saved_state)

    def poll(self, log_options: str = "", should_stop: Callable[[], bool] = lambda: False) -> int:
        """Read new decisions and send the pending messages. Return how many remain undelivered.

        `log_options` holds the CLI options that select this log, for the commands suggested in alerts.
        """
        now_ms = self._clock_ms()  # before the read, which may take long
        self._escalated.refresh(self._mark_for_recheck)
        # While a request can still land, a receipt may end the doubt, and an operator could not rule the effect out.
        summaries = [summary for summary in self._escalated.summaries if summary.lands_until_ms <= now_ms]
        summaries += self._escalated.read_overdue(now_ms)
        active: dict[_AlertId, AlertSubject] = {_AlertId.from_summary(summary): summary for summary in summaries}
        if self._rejections is not None:
            active |= {_AlertId.from_rejections(rejection): rejection for rejection in self._rejections.refresh()}
        if self._sends_all_clear:
            self._refresh_closed(active)
        for subject in (*active.values(), *self._closed.values()):
            subject.log_options = log_options
            subject.log_id = self._escalated.log_id
        for queue in self._queues:
            queue.update(active, self._closed)
            if time.monotonic() >= queue.next_attempt_at_s:
                self._deliver(queue, should_stop)
            if self._sends_all_clear:
                queue.keep_newest_uncleared()
            else:
                queue.tracker.uncleared.clear()
        delivered_to_all = set(active).intersection(*(queue.delivered for queue in self._queues))
        state = _AlertState(delivered_to_all, self._get_uncleared())
        if state != self._saved_state:
            self._save_state(state)
        pending_all_clears = state.uncleared & self._closed.keys()
        return len(active) - len(delivered_to_all) + len(pending_all_clears)

    def _get_uncleared(self) -> set[_AlertId]:
        return {alert for queue in self._queues for alert in queue.tracker.uncleared}

    def _mark_for_recheck(self, call_id: str) -> None:
        """Handle a new decision on a call or its undo, which may have closed the call."""
        self._still_open -= {
            alert for alert in self._still_open if call_id in (alert.call_id, to_undo_id(alert.call_id))
        }

    def _refresh_closed(self, active: Mapping[_AlertId, AlertSubject]) -> None:
        """Find out which alerted calls that are no longer escalated have been closed."""
        active_calls = {alert.call_key for alert in active}
        inactive = {alert for alert in self._get_uncleared() if alert.call_key not in active_calls}
        self._closed = {alert: summary for alert, summary in self._closed.items() if alert in inactive}
        self._still_open &= inactive
        unchecked = inactive - self._closed.keys() - self._still_open
        if not unchecked:
            return
        since_ms = min(alert.since_ms for alert in unchecked)
        summaries = self._escalated.read_summaries({alert.call_id for alert in unchecked}, since_ms)
        summary_by_call = {(summary.call_id, summary.incarnation): summary for summary in summaries}
        for alert in unchecked:
            summary = summary_by_call.get(alert.call_key)
            if summary is None:
                self._drop(alert)
            elif summary.state.is_open:
                self._still_open.add(alert)
            else:
                self._closed[alert] = summary

    def _drop(self, alert: _AlertId) -> None:
        self._notify(f"call {alert.call_id!r} gets no all-clear: its decisions are not in the log any more")
        for queue in self._queues:
            queue.tracker.uncleared.discard(alert)

    def _deliver(self, queue: _ReceiverQueue, should_stop: Callable[[], bool]) -> None:
        """Send the pending messages to one receiver, and back off if one fails."""
        tracker = queue.tracker
        consecutive_failures = 0
        last_error = ""
        for alert in tracker.list_unattempted() + tracker.list_retries():
            if consecutive_failures >= _MAX_CONSECUTIVE_FAILURES or should_stop():
                break
            subject = tracker.pending[alert]
            try:
                queue.receiver(subject)
            except NotTakenError as error:
                consecutive_failures += 1
                last_error = str(error)
                tracker.record_failure(alert)
            else:
                consecutive_failures = 0
                tracker.reset_backoff()
                queue.mark_delivered(alert, subject)
        if not last_error:
            tracker.reset_backoff()
            return
        queue.next_attempt_at_s = time.monotonic() + tracker.back_off()
        self._notify(f"{last_error}. Undelivered alerts: {len(tracker.pending):,}")

    def _save_state(self, state: _AlertState) -> None:
        if self._state_file is not None:
            content = {"receivers": self._receivers_id, **_state_to_json(state)}
            try:
                replace_file(self._state_file, json.dumps(content), durable=True)
            except OSError as error:
                raise UsageError(f"cannot write {self._state_file}: {error.strerror}") from None
        self._saved_state = state


def _digest_destinations(destinations: Sequence[str]) -> str:
    """Hash with scrypt, because a command or a URL may hold a password."""
    return hashlib.scrypt(ascii(list(destinations)).encode(), salt=b"alerts", n=4096, r=8, p=1, dklen=8).hex()


def _state_to_json(state: _AlertState) -> dict[str, list[str]]:
    content = {"told": sorted(map(str, state.delivered))}
    if only_uncleared := state.uncleared - state.delivered:
        content["uncleared"] = sorted(map(str, only_uncleared))
    return content


def _load_state(path: Path, receivers_id: str) -> _AlertState:
    """Load the state file, treating a missing one as empty. Raises UsageError if it is unreadable or invalid."""
    if path.exists() and not path.is_file():
        raise UsageError(f"{path} is not a regular file: specify another file with --state")
    try:
        content = json.loads(path.read_bytes() or b'{"told": []}')
        delivered = set(map(_AlertId.parse, content["told"]))
        uncleared = set(map(_AlertId.parse, content.get("uncleared", ())))
        if content.get("receivers") != receivers_id:  # a new one may have heard nothing
            return _AlertState(set(), uncleared | delivered)
        return _AlertState(delivered, uncleared)
    except FileNotFoundError:
        return _AlertState(set(), set())
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}. Specify another file with --state") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise UsageError(
            f"{path} is not a state file of `epochfence watch`: specify another file with --state"
        ) from None
