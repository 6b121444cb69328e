"""Finds what looks like a secret: by its name, within a text or an error, or on a command line.

There are two strengths. `secrets_in_text` searches arguments, which an undo may need, so it finds only likely secrets.
`without_credentials` masks the texts of errors, so it also hides a URL's user and all values of its query.
"""

import re
from itertools import pairwise

from epochfence.text.names import words_of

_SECRET_NAME = re.compile(
    r"(passw(or)?d|passphrase|secret|(?<!page )(?<!max )token|credential|authorization|cookie|card number"
    r"|(api|access|private|secret|signing|license) ?key|\b(pass|pwd|pat|pin|t?otp|cv[cv]|auth|jwt))"
    r"( (value|string|confirmation|\d+))?$"
)
_ASSIGNED_NAMES = r"password|secret|token|api[_-]?key"
_WITHIN_A_TEXT = re.compile(
    r"(?:://[^\s:/@]{0,99}:(?=[^\s/@]{1,999}@)|Bearer "
    rf"|(?i:{_ASSIGNED_NAMES}|[?&]key)=[\"']?)"
    r"([^\s@&;\"']+)"
)
_SHELL_VALUE = r"[\"']?((?<=\")[^\"\n]+(?=\")|(?<=')[^'\n]+(?=')|[^\s\"'-][^\s\"']*)"
_NAMED_VALUES = (
    re.compile(r"[\"']([\w-]{1,64})[\"']: ?[\"']((?:[^\"'\\]|\\.)+)"),  # a member of a printed object
    re.compile(rf"(?<!\S)--([\w-]{{1,64}})[ =]{_SHELL_VALUE}"),  # an option of a command
    re.compile(rf"(?<![^\s=])([A-Z][A-Z\d_]{{1,63}})={_SHELL_VALUE}"),  # a variable of a command
    re.compile(r"(?:-H|--header)[ =][\"']?([\w-]{1,64}): ?([^\"'\n]+)"),
)
_NAMED_ITEM = re.compile(r"([\w.-]{1,64})(?:=|: ?)(.+)", re.DOTALL)
_SUBCOMMAND = re.compile(r"(auth|secret|token|credential|cookie|pass|pin)s?")
_IN_AN_ERROR = re.compile(
    r"(?<=://)[^\s/@]+(?=@)"  # the user and password of a URL
    r"|(?<=[?&])([\w.-]{1,64}=)[^\s&'\"]+"  # a value in a query
    # A token, or a header's value with a digit. "password: required" is a reason.
    rf"|(\b(?:Bearer|Basic) |(?i:{_ASSIGNED_NAMES}): (?=[\w.~+/=-]*\d))[\w.~+/=-]{{8,}}"
    # Password=x in a connection string, and 'password': 'x' or ['password', 'x'] in a printed value
    rf"|((?i:{_ASSIGNED_NAMES}|passwd|pwd|cookie)(?:=|['\"][:,] ?))(?:'[^']*'|\"[^\"]*\"|[^\s;]+)"
)
_LONGEST_ERROR = 4_000


def is_secret_name(name: str) -> bool:
    """Whether a name such as `newPassword` or `X-Api-Key` usually stands for a secret."""
    return _SECRET_NAME.search(" ".join(words_of(name))) is not None


def secrets_in_text(text: str) -> list[str]:
    """The passwords of URLs, bearer tokens, and values as in `password=…`, `"password": "…"` and `--password …`."""
    named = [value for form in _NAMED_VALUES for name, value in form.findall(text) if is_secret_name(name)]
    return [*_WITHIN_A_TEXT.findall(text), *named]


def secret_in_item(previous: str, item: str, *, is_command: bool) -> str:
    """The end of a list's item that is a secret, by its own name or by the item before it. Empty if there is none.

    A name without a dash counts only in a command, such as `HSET user password …`. Other lists may be lists of names.
    """
    is_name = previous.startswith("-") or (is_command and not _SUBCOMMAND.fullmatch(previous))
    if is_name and re.fullmatch(r"[\w.-]+", previous) and is_secret_name(previous) and not item.startswith("--"):
        return item
    if previous in ("-u", "--user") and (login := re.fullmatch(r"[^\d:][^:]*:([^/].*)", item)):
        return login[1]
    named = _NAMED_ITEM.fullmatch(item)
    return named[2] if named and is_secret_name(named[1]) else ""


def secrets_in_command(command: list[str]) -> list[str]:
    """The values of the options, variables and headers of a command line that may be secrets."""
    found = []
    for option, word in pairwise(["", *command]):
        found += secrets_in_text(word)
        options = [word.partition("=")[::2]]
        if option.startswith("-") and "=" not in option:
            options.append((option, word))
        found += [value for name, value in options if is_secret_name(name)]
        found += [value.partition(":")[2].strip() for name, value in options if name in ("--header", "-H")]
    return [secret for secret in found if secret]


def without_credentials(text: str) -> str:
    """The text without the secrets that HTTP and database clients put into their errors. Other secrets stay."""
    return _IN_AN_ERROR.sub(lambda match: f"{match[1] or match[2] or match[3] or ''}***", text[:_LONGEST_ERROR])
