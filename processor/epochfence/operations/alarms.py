"""Tells people about each call that needs one, at least once: by a line, a command or a webhook.

A start tells all calls that need a person at that moment, so nothing is lost while no watcher runs. A state file only
prevents repetitions. A call enters it after all receivers have taken the call.
"""

import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from epochfence.audit.waiting import Waiting
from epochfence.errors import UsageError
from epochfence.operations.receivers import NotTakenError, Receiver
from epochfence.stories import Story
from epochfence.system.files import replace_file

_RETRY_FIRST_S, _RETRY_MAX_S = 1.0, 60.0
_FAILURES_IN_A_ROW = 3
"""After this many a receiver counts as away, and the other calls wait for its next turn."""


class _Queue:
    """The calls that one receiver has taken, and its pause after a failure."""

    def __init__(self, receiver: Receiver, told: set[str]) -> None:
        self.receiver, self.told = receiver, set(told)
        self.failed: dict[str, float] = {}
        """When each call was last refused. It is tried after the others, so that it cannot hold them up."""
        self.pause_s = self.next_at_s = 0.0


class Alarms:
    """Gives each waiting call to each receiver. `notify` gets a line about a receiver that fails.

    Raises UsageError if the state file cannot be read or written.
    """

    def __init__(
        self, waiting: Waiting, receivers: Sequence[Receiver], state_file: Path | None, notify: Callable[[str], None]
    ) -> None:
        self._waiting, self._file, self._notify = waiting, state_file, notify
        self._saved = set() if state_file is None else _read(state_file)
        self._queues = [_Queue(receiver, self._saved) for receiver in receivers]
        self._save(self._saved)  # a file that cannot be written is refused before the first alarm

    def tell(self, log_options: str = "", stopping: Callable[[], bool] = lambda: False) -> int:
        """Read the new decisions, and tell the calls that are due. Returns the number of calls that are not told."""
        self._waiting.refresh()
        stories = {f"{one.incarnation} {one.changed_at_ms} {one.call_id}": one for one in self._waiting.stories}
        for story in stories.values():
            story.log_options = log_options
        for queue in self._queues:
            queue.told &= stories.keys()
            if time.monotonic() >= queue.next_at_s:
                self._give(queue, stories, stopping)
        told = set(stories).intersection(*(queue.told for queue in self._queues))
        if told != self._saved:
            self._save(told)
        return len(stories) - len(told)

    def _give(self, queue: _Queue, stories: dict[str, Story], stopping: Callable[[], bool]) -> None:
        queue.failed = {key: at_s for key, at_s in queue.failed.items() if key in stories}
        in_a_row, why = 0, ""
        for key in sorted((key for key in stories if key not in queue.told), key=lambda key: queue.failed.get(key, 0)):
            if in_a_row >= _FAILURES_IN_A_ROW or stopping():
                break
            try:
                queue.receiver(stories[key])
            except NotTakenError as error:
                in_a_row, why, queue.failed[key] = in_a_row + 1, str(error), time.monotonic()
            else:
                in_a_row, queue.pause_s = 0, 0.0
                queue.told.add(key)
        queue.pause_s = min(max(2 * queue.pause_s, _RETRY_FIRST_S), _RETRY_MAX_S) if why else 0.0
        queue.next_at_s = time.monotonic() + queue.pause_s
        if why:
            self._notify(f"{why}. Calls that it has not taken yet: {len(stories) - len(queue.told):,}")

    def _save(self, told: set[str]) -> None:
        if self._file is not None:
            try:
                replace_file(self._file, json.dumps({"told": sorted(told)}), durable=True)
            except OSError as error:
                raise UsageError(f"cannot write {self._file}: {error.strerror}") from None
        self._saved = told


def _read(path: Path) -> set[str]:
    if path.exists() and not path.is_file():
        raise UsageError(f"{path} is no plain file: name another one with --state")
    try:
        return set(json.loads(path.read_bytes() or b'{"told": []}')["told"])
    except FileNotFoundError:
        return set()
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, RecursionError):
        raise UsageError(f"{path} is no state file of `epochfence watch`: name another file, or delete it") from None
