"""Gets tokens for SASL OAUTHBEARER from the function that the setting `token_provider` names."""

import re
import time
from collections.abc import Callable
from functools import cache
from pkgutil import resolve_name
from typing import Any

import confluent_kafka

from epochfence.errors import AccessError, ClusterError, UsageError

_IS_IN_MS = 1e11
"""A larger time is in ms, as Amazon's signer gives it. In seconds it would be in the year 5138."""


class TokenProvider:
    """A user's function without arguments. It returns a token, and when it expires in seconds or ms since 1970.

    Raises UsageError if there is no such function.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        try:
            self._function: Callable[[], Any] = resolve_name(name)
        except Exception as error:  # noqa: BLE001 - the user's module may raise anything
            raise UsageError(
                f"token_provider: {name} cannot be imported ({type(error).__name__}: {error}). Install its module, or "
                "name the module's folder in PYTHONPATH"
            ) from None
        if not callable(self._function):
            raise UsageError(f"token_provider: {name} is not a function")

    def __call__(self, config: str | None = None) -> tuple[str, float]:
        """The `oauth_cb` of confluent_kafka. No error has the token in its text.

        Raises ClusterError if the function raises, because its service may answer later, and a restarted worker must
        not end the processor for that. Raises AccessError if it returns something else.
        """
        try:
            given = self._function()
        except Exception as error:  # noqa: BLE001 - as above. Its text may hold a secret
            raise ClusterError(f"token_provider: {self._name} has raised {type(error).__name__}") from None
        match given:
            case [str(token), int(expires) | float(expires)] if token:
                if expires > _IS_IN_MS:
                    expires_s = expires / 1000
                else:
                    expires_s = float(expires)
                if expires_s > time.time():
                    return token, expires_s
        raise AccessError(
            f"token_provider: {self._name} must return a token and a time in the future, in seconds or ms since 1970"
        )


@cache
def token_provider(name: str) -> TokenProvider:
    """The provider of this name. Its first token is fetched here, because librdkafka would hide the error."""
    if tuple(map(int, re.findall(r"\d+", str(confluent_kafka.__version__))[:2])) < (2, 13):
        # Older releases ask for a token only during a poll, and admin clients and idle clients never poll.
        raise UsageError("token_provider needs a newer Kafka client: pip install 'confluent-kafka>=2.13'")
    provider = TokenProvider(name)
    provider()
    return provider
