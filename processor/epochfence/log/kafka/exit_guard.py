"""Keep librdkafka from calling into Python once the interpreter is being finalized.

confluent_kafka enters Python from each client's thread `rdk:bg`, to complete an admin request or to renew an OAuth
token. During finalization that can deadlock, and afterwards it is a segmentation fault. Closing the clients does not
suffice, since daemon threads and users hold some. So when the last `atexit` handler has returned:

1. No client opens any more, and a token callback no longer asks for a renewal.
2. The reconnecting admins destroy their clients.
3. An admin client that something else still holds has its thread *parked*, in a callback that never returns.
4. Producers and consumers offer no such callback. If one renews its token within a few seconds, the exit waits for it.

Open each admin client with `guard_client`, and pass each config through `guard_token_callback`.
"""

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, Protocol, TypeVar
from weakref import WeakValueDictionary

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from epochfence.errors import ClusterError
from epochfence.log.kafka.fork_guard import keep_forever

Client = TypeVar("Client")

_STEP_TIMEOUT_S = 1.0
_POLL_S = 0.01
_MAX_EXIT_S = 5.0
"""How long the process may take to end after step 4."""
# librdkafka asks for a token after this share of the last one's lifetime, or this long after a failure. It checks once
# a second.
_RENEWAL_RATIO = 0.8
_RENEWAL_RETRY_S = 10.0
_RENEWAL_LATENESS_S = 2.0
_LAST_TOKEN_LIFETIME_S = 86_400.0
_THREADS = Path("/proc/self/task")


class AdminOwner(Protocol):
    def destroy_clients(self, timeout_s: float) -> None: ...


class _ProcessState:
    """Threads are identified by their native ids."""

    def __init__(self) -> None:
        self.exiting_thread: int | None = None
        self.owners: WeakValueDictionary[int, AdminOwner] = WeakValueDictionary()
        self.admins: WeakValueDictionary[int, AdminClient] = WeakValueDictionary()
        self.renewing_threads: set[int] = set()
        self.renewal_times: dict[int, float] = {}
        """When each thread next asks for a token, in Unix seconds."""


_state = _ProcessState()


def add_admin_owner(owner: AdminOwner) -> None:
    _state.owners[id(owner)] = owner


def guard_client(create: Callable[[], Client]) -> Client:
    """Return the client that `create` opens."""
    stop_if_exiting()
    client = create()
    if isinstance(client, AdminClient):
        _state.admins[id(client)] = client
    stop_if_exiting()
    return client


def stop_if_exiting() -> None:
    """After step 1, freeze a daemon thread, as Python is about to. Raise ClusterError in the thread that exits."""
    if _state.exiting_thread is None:
        return
    if _state.exiting_thread == threading.get_native_id():
        raise ClusterError("Kafka cannot be used after Python's exit handlers have run")
    _sleep_forever()  # an error might be logged, and Python aborts if it freezes a thread that is writing to stderr


def guard_token_callback(config: dict[str, Any]) -> dict[str, Any]:
    callback = config.get("oauth_cb")
    if not callable(callback) or isinstance(callback, _TokenCallback):
        return config
    return {**config, "oauth_cb": _TokenCallback(callback)}


class _TokenCallback:
    """An `oauth_cb` that records when librdkafka will call it again. A result is (token, expiry, *optional fields)."""

    def __init__(self, callback: Callable[..., Any]) -> None:
        self._callback = callback
        self._last_result: Any = None

    def __call__(self, *arguments: Any) -> Any:
        thread = threading.get_native_id()
        _state.renewing_threads.add(thread)
        _forget_ended_threads()
        delay_s = _RENEWAL_RETRY_S
        try:
            result = self._fetch(arguments)
            delay_s = _RENEWAL_RATIO * (result[1] - time.time())
            return result
        finally:
            _state.renewal_times[thread] = time.time() + delay_s
            _state.renewing_threads.discard(thread)

    def _fetch(self, arguments: tuple[Any, ...]) -> Any:
        if _state.exiting_thread is None or self._last_result is None:
            self._last_result = self._callback(*arguments)
        if _state.exiting_thread is None:
            return self._last_result
        token, _, *optional = self._last_result
        return (token, time.time() + _LAST_TOKEN_LIFETIME_S, *optional)


def _forget_ended_threads() -> None:
    """Forget the renewals of closed clients. Without /proc, only a renewal that is overdue shows that."""
    can_list_threads = _THREADS.exists()
    for thread, due_s in _state.renewal_times.copy().items():
        is_overdue = time.time() > due_s + _RENEWAL_LATENESS_S
        has_ended = not (_THREADS / str(thread)).exists() if can_list_threads else is_overdue
        if has_ended:
            _state.renewal_times.pop(thread, None)


def _silence_clients() -> None:
    _state.exiting_thread = threading.get_native_id()
    # Destroying a client joins its thread, which a token service that hangs would block.
    if _wait_until(lambda: not _state.renewing_threads, _STEP_TIMEOUT_S):
        for owner in _list_alive(_state.owners):
            owner.destroy_clients(_STEP_TIMEOUT_S)
    deadline_s = time.monotonic() + _STEP_TIMEOUT_S
    for admin in _list_alive(_state.admins):
        _park_thread(admin, deadline_s)
    if _is_renewal_near():
        _wait_until(lambda: not _is_renewal_near(), _MAX_EXIT_S + _RENEWAL_LATENESS_S)
        _sleep(_POLL_S)  # for the last callback to return


def _park_thread(admin: AdminClient, deadline_s: float) -> None:
    keep_forever(admin)  # its destructor would wait for the parked thread
    parked: list[int] = []
    while not parked and time.monotonic() < deadline_s:
        try:
            request = admin.describe_cluster(request_timeout=_POLL_S)
        except (KafkaException, RuntimeError):  # its holder has closed it
            return
        request.add_done_callback(partial(_park, parked))
        _wait_until(lambda: bool(parked), 5 * _POLL_S)


def _park(parked: list[int], request: object) -> None:
    thread = threading.get_native_id()
    if thread != _state.exiting_thread:  # a request that has already ended calls back in the caller's thread
        _state.renewal_times.pop(thread, None)
        parked.append(thread)
        _sleep_forever()


def _is_renewal_near() -> bool:
    _forget_ended_threads()
    return any(due_s < time.time() + _MAX_EXIT_S for due_s in _state.renewal_times.copy().values())


def _list_alive(objects: "WeakValueDictionary[int, Client]") -> list[Client]:
    """Unlike an iteration, this tolerates additions by other threads."""
    return [alive for reference in objects.valuerefs() if (alive := reference()) is not None]


def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline_s:
        _sleep(_POLL_S)
    return condition()


def _sleep(seconds: float) -> None:
    """gevent's `sleep` would run the program's greenlets after its exit handlers."""
    monkey = sys.modules.get("gevent.monkey")
    (time.sleep if monkey is None else monkey.get_original("time", "sleep"))(seconds)


def _sleep_forever() -> NoReturn:
    while True:
        _sleep(3_600)


def _forget_inherited_clients() -> None:
    """Their threads do not exist in a forked child."""
    global _state
    for admin in _list_alive(_state.admins):
        keep_forever(admin)
    _state = _ProcessState()


class _ExitHook:
    """An exit handler that acts when `atexit` releases it, which is after all handlers have run.

    As a plain handler it would run before those that were registered earlier, and these may still close a fence.
    """

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        # With a caller, this is not the exit: `multiprocessing` clears the handlers when a child starts.
        if sys._getframe().f_back is None:
            _silence_clients()


os.register_at_fork(after_in_child=_forget_inherited_clients)
atexit.register(_ExitHook())
