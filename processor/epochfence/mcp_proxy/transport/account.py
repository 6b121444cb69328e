"""Identifies whose data an MCP client acts on, so that one user's call is never undone with another's credentials.

The proxy can only infer this from the client's environment variables or headers. So it compares several digests of
them, each covering more than the one before.
"""

from typing import NamedTuple


class Account(NamedTuple):
    """The digests of one client, from loose to strict:

    | digest      | covers                   | such as      | conclusion about two clients                     |
    |-------------|--------------------------|--------------|--------------------------------------------------|
    | identity    | non-secret identifiers   | GITHUB_ORG   | equal: perhaps one account, with a rotated token |
    | credentials | also secrets             | GITHUB_TOKEN | different: two accounts                          |
    | account     | also whatever may matter | PWD, TZ      | equal: one account, so results may be shared     |
    | exact       | also terminal details    | SHLVL        | equal: the same environment, best for an undo    |

    A digest is empty if the client has none of the values that it covers.
    """

    credentials_digest: str = ""
    account_digest: str = ""
    identity_digest: str = ""
    exact_digest: str = ""
    """Set only if the proxy has to guess which variables matter. Never stored."""
    legacy_digest: str | None = None
    """The `account_digest` that releases up to 0.4.0 stored for this client."""

    def matches_digest(self, account_digest: str) -> bool:
        """Return whether a call stored with this digest belongs to this account."""
        return account_digest in (self.account_digest, self.legacy_digest)
