"""Heuristics that detect secrets in tool arguments, command lines and error messages.

The `find_*` functions are conservative, because they inspect arguments that an undo may need later. `mask_credentials`
handles only error messages, so it can be aggressive: it also hides a URL's user name and all of its query values.
"""

import re
from itertools import pairwise

from epochfence.text.names import split_singular_words

# Matches a name split into words, such as "api key". "page token" and "max token" are not secrets.
_SECRET_NAME = re.compile(
    r"(passw(or)?d|passphrase|secret|(?<!page )(?<!max )token|credential|authorization|cookie|card number"
    r"|(api|access|private|secret|signing|license) ?key|\b(pass|pwd|pat|pin|t?otp|cv[cv]|auth|jwt))"
    r"( (value|string|confirmation|\d+))?$"
)
_SECRET_KEYWORDS = r"password|secret|token|api[_-]?key"
# Captures x in "://user:x@host", "Bearer x" and "password=x".
_INLINE_SECRET = re.compile(
    r"(?:://[^\s:/@]{0,99}:(?=[^\s/@]{1,999}@)|Bearer "
    rf"|(?i:{_SECRET_KEYWORDS}|[?&]key)=[\"']?)"
    r"([^\s@&;\"']+)"
)
# Captures a quoted shell word, or a bare one that is not an option.
_SHELL_VALUE = r"[\"']?((?<=\")[^\"\n]+(?=\")|(?<=')[^'\n]+(?=')|[^\s\"'-][^\s\"']*)"
_NAME_VALUE_PATTERNS = (
    re.compile(r"[\"']([\w-]{1,64})[\"']: ?[\"']((?:[^\"'\\]|\\.)+)"),  # "name": "value"
    re.compile(rf"(?<!\S)--([\w-]{{1,64}})[ =]{_SHELL_VALUE}"),  # --name value
    re.compile(rf"(?<![^\s=])([A-Z][A-Z\d_]{{1,63}})={_SHELL_VALUE}"),  # NAME=value
    re.compile(r"(?:-H|--header)[ =][\"']?([\w-]{1,64}): ?([^\"'\n]+)"),
)
_NAME_VALUE_ITEM = re.compile(r"([\w.-]{1,64})(?:=|: ?)(.+)", re.DOTALL)
_SECRET_LIKE_SUBCOMMAND = re.compile(r"(auth|secret|token|credential|cookie|pass|pin)s?")
# The user and password of a URL. The password may contain "/", but "https://host:8443/@ada" has a port and a path.
_URL_LOGIN = (
    r"(?<=://)(?:[^\s/]+"
    r"|(?!(?:(?<=http://)|(?<=https://))[^\s/]*:\d{1,5}/)[^\s/:\[]*:[^\s@'\"]+)"
)
_PRINTED_COLLECTION = r"[\[{](?:[^\[\]{}]|[\[{][^\[\]{}]*[\]}])*[\]}](?![^\s;,)\]}])"  # up to two levels deep
_CREDENTIAL_IN_ERROR = re.compile(
    rf"{_URL_LOGIN}(?=@)"
    r"|(?<=[?&])([\w.-]{1,64}=)[^\s&'\"]+"  # a value in a query
    # A token, or a header value. Requiring a digit spares messages such as "password: required".
    rf"|(\b(?:Bearer|Basic) |(?i:{_SECRET_KEYWORDS}): (?=[\w.~+/=-]*\d))[\w.~+/=-]{{8,}}"
    # Password=x in a connection string, and 'password': 'x' or ['password', 'x'] in a printed value
    rf"|((?i:{_SECRET_KEYWORDS}|passwd|pwd|cookie)(?:=| +=(?!=) *|['\"] ?[:,] ?))"
    rf"(?:'[^']*'|\"[^\"]*\"|{_PRINTED_COLLECTION}|[^\s;]+)"
)
_MAX_ERROR_CHARS = 4_000


def is_secret_name(name: str) -> bool:
    """Return whether the name usually holds a secret, like `newPassword` or `X-Api-Key`."""
    return _SECRET_NAME.search(" ".join(split_singular_words(name))) is not None


def find_secrets_in_text(text: str) -> list[str]:
    """Find URL passwords, bearer tokens, and values as in `password=…`, `"password": "…"` and `--password …`."""
    pairs = [pair for pattern in _NAME_VALUE_PATTERNS for pair in pattern.findall(text)]
    named_secrets = [value for name, value in pairs if is_secret_name(name)]
    return [*_INLINE_SECRET.findall(text), *named_secrets]


def find_secret_in_item(previous: str, item: str, *, is_command: bool) -> str:
    """Return the secret suffix of a list item, as in `["token=x"]` or `["--token", "x"]`, or "" if there is none.

    Without a leading dash, `previous` is treated as a name only in commands such as `HSET user password x`. Any other
    list might simply be a list of field names.
    """
    is_previous_a_name = previous.startswith("-") or (is_command and not _SECRET_LIKE_SUBCOMMAND.fullmatch(previous))
    follows_secret_name = is_previous_a_name and re.fullmatch(r"[\w.-]+", previous) and is_secret_name(previous)
    if follows_secret_name and not item.startswith("--"):
        return item
    if previous in ("-u", "--user") and (login := re.fullmatch(r"[^\d:][^:]*:([^/].*)", item)):
        return login[1]
    match = _NAME_VALUE_ITEM.fullmatch(item)
    return match[2] if match and is_secret_name(match[1]) else ""


def find_secrets_in_command(command: list[str]) -> list[str]:
    """Find likely secrets among a command line's options, environment assignments and headers."""
    secrets = []
    for previous, argument in pairwise(["", *command]):
        secrets += find_secrets_in_text(argument)
        inline_name, _, inline_value = argument.partition("=")
        name_value_pairs = [(inline_name, inline_value)]
        if previous.startswith("-") and "=" not in previous:
            name_value_pairs.append((previous, argument))
        secrets += [value for name, value in name_value_pairs if is_secret_name(name)]
        secrets += [value.partition(":")[2].strip() for name, value in name_value_pairs if name in ("--header", "-H")]
    return [secret for secret in secrets if secret]


def mask_credentials(text: str) -> str:
    """Truncate an error message and mask the credentials that HTTP and database clients typically put in it."""
    if len(text) > _MAX_ERROR_CHARS:
        # Truncation may remove the "@" by which a URL's password is recognised.
        text = re.sub(rf"{_URL_LOGIN}\Z", "***", text[:_MAX_ERROR_CHARS])
    # Each group captures a prefix that stays visible, such as "password=".
    return _CREDENTIAL_IN_ERROR.sub(lambda match: f"{match[1] or match[2] or match[3] or ''}***", text)
