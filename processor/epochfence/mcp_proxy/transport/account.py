"""Identifies whose data an MCP client acts on, so that one user's call is never undone with another's credentials.

The proxy can only infer this from the client's environment variables or headers. So it compares several digests of
them, each covering more than the one before.
"""

from typing import NamedTuple


class Account(NamedTuple):
    """The digests of one client, from loose to strict:

    | digest      | covers                   | such as      | use                                                  |
    |-------------|--------------------------|--------------|------------------------------------------------------|
    | identity    | non-secret identifiers   | GITHUB_ORG   | if equal, perhaps one account with a rotated token   |
    | credentials | also secrets             | GITHUB_TOKEN | scopes call ids, and so deduplication                |
    | account     | also whatever may matter | PWD, TZ      | if equal, one account, so results may be shared      |
    | exact       | also terminal details    | SHLVL        | if equal, the same environment: the best for an undo |

    `fence.accounts` computes them. A digest is empty if the client has none of the values that it covers.
    """

    credentials_digest: str = ""
    account_digest: str = ""
    identity_digest: str = ""
    exact_digest: str = ""  # never stored, and set only if the proxy has to guess which variables matter
    legacy_digest: str | None = None  # the `account_digest` that releases up to 0.4.0 stored for this client
    is_forwarded: bool = False  # its token is passed through for an HTTP client, one of many users

    def matches_digest(self, account_digest: str) -> bool:
        return account_digest in (self.account_digest, self.legacy_digest)
