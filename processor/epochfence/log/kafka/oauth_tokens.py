"""Fetch and cache SASL OAUTHBEARER tokens from the function named by the `token_provider` setting.

All Kafka clients in a process share one token, so an outage of the token service is harmless until it expires.
"""

import os
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pkgutil import resolve_name
from typing import Any

import confluent_kafka

from epochfence.errors import AccessError, ClusterError, UsageError
from epochfence.logger import Logger

log = Logger()

_USAGE = "Write a plain function, not async, such as `def fetch_token(): return token, time.time() + 900`"
_MILLISECONDS_THRESHOLD = 1e11
"""Larger expiry times are in milliseconds, as from Amazon's signer. In seconds, this would be the year 5138."""
_MAX_TOKEN_AGE_S = 300.0
"""Renew even long-lived tokens after this time, since they may have been revoked."""
_RENEWAL_WAIT_S = 1.0
_RETRY_S = 5.0
_EXPIRY_MARGIN_S = 1.0
"""librdkafka rejects a token that has expired by the time it is handed over."""


class TokenProvider:
    """Wraps a user function that returns (token, expiry in Unix s or ms). Raises UsageError if it is not importable."""

    def __init__(self, name: str) -> None:
        self._name = name
        try:
            self._function: Callable[[], Any] = resolve_name(name)
        except Exception as error:  # noqa: BLE001 - the user's module may raise anything
            cause = f"{type(error).__name__}: {error}"
            advice = "Python must find its module: install it, or add its directory to PYTHONPATH"
            raise UsageError(f"token_provider: {name} cannot be imported ({cause}). {advice}") from None
        if not callable(self._function):
            raise UsageError(f"token_provider: {name} is not a function. {_USAGE}")

    def __call__(self) -> tuple[str, float]:
        """Return (token, expiry in Unix seconds). Error messages never contain the token.

        If the function raises, raise the retriable ClusterError, so that a service outage during a worker restart does
        not stop the processor. Raise AccessError for an invalid return value.
        """
        try:
            result = self._function()
        except Exception as error:  # noqa: BLE001 - as above. Its text may hold a secret
            raise ClusterError(
                f"token_provider: {self._name} has raised {type(error).__name__}. Its message may hold a token: to "
                "see it, call the function as epochfence does, without arguments"
            ) from None
        match result:
            case [str(token), int(expires) | float(expires)] if token:
                expires_s = expires / 1000 if expires > _MILLISECONDS_THRESHOLD else float(expires)
                if expires_s > time.time():
                    return token, expires_s
        raise AccessError(
            f"token_provider: {self._name} must return a token and its expiry time, which must be in the future, in "
            f"seconds or ms since 1970. {_USAGE}"
        )


class TokenCache:
    """Shares a token between threads. Renews on demand at half-life, so librdkafka's refresh at 80% gets a new one."""

    def __init__(self, provider: Callable[[], tuple[str, float]]) -> None:
        self._provider = provider
        self._token_and_expiry = ("", 0.0)  # one attribute, so that the renewal thread replaces both atomically
        self._renew_at_s = 0.0
        self._reset_thread_state()
        os.register_at_fork(after_in_child=self._reset_thread_state)

    def _reset_thread_state(self) -> None:
        self._lock = threading.Lock()
        self._renewal_thread: threading.Thread | None = None

    def __call__(self, config: str | None = None) -> tuple[str, float]:
        """The `oauth_cb` of confluent_kafka. Raises the provider's errors only if there is no valid token."""
        # Proceed without the lock on timeout, so that one hung request cannot block all other clients.
        has_lock = self._lock.acquire(timeout=_RETRY_S)
        try:
            if self._is_valid() and time.time() >= self._renew_at_s:
                self._renew_in_background()
            if not self._is_valid():
                self._fetch()
            return self._token_and_expiry
        finally:
            if has_lock:
                self._lock.release()

    def _remaining_lifetime_s(self) -> float:
        _, expires_s = self._token_and_expiry
        return expires_s - time.time()

    def _is_valid(self) -> bool:
        return self._remaining_lifetime_s() > _EXPIRY_MARGIN_S

    def _fetch(self) -> None:
        _, expires_s = self._token_and_expiry = self._provider()
        now_s = time.time()
        self._renew_at_s = now_s + min((expires_s - now_s) / 2, _MAX_TOKEN_AGE_S)

    def _renew_in_background(self) -> None:
        """Wait only briefly for the new token, because a service that is down may hang."""
        if self._renewal_thread is not None and self._renewal_thread.is_alive():
            return
        self._renewal_thread = threading.Thread(target=self._renew, name="epochfence-token", daemon=True)
        with suppress(RuntimeError):  # Python starts no thread while it exits
            self._renewal_thread.start()
            self._renewal_thread.join(_RENEWAL_WAIT_S)

    def _renew(self) -> None:
        try:
            self._fetch()
        except (AccessError, ClusterError) as error:
            self._renew_at_s = time.time() + _RETRY_S
            log.warning("the token was not renewed", why=str(error), valid_for_s=round(self._remaining_lifetime_s()))


@cache
def get_token_cache(name: str) -> TokenCache:
    """Return the shared cache for this provider. Fetches a token eagerly, since librdkafka would hide the error."""
    if tuple(map(int, re.findall(r"\d+", str(confluent_kafka.__version__))[:2])) < (2, 13):
        # Older releases ask for a token only during a poll, and admin clients and idle clients never poll.
        raise UsageError("token_provider needs a newer Kafka client: pip install 'confluent-kafka>=2.13'")
    provider = TokenCache(TokenProvider(name))
    provider()
    return provider
