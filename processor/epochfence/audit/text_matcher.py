"""Match a search query against the raw bytes of log records, which the caller has lowercased.

A record may hold the text literally, JSON-escaped or URL-quoted, so all these *variants* are tried. Decoding a record
is slow, so search.py first asks `may_match` about its encoded form, and only then `find` about its fields.
"""

import json
import re
from enum import IntEnum
from urllib.parse import quote

from epochfence.errors import UsageError

MAX_QUERY_CHARS = 1_000
_WORD_SEPARATOR = r"""[\s"=:,{}#\\]+"""
"""Lets the query `order 4711` also match `order=4711` and `"order":4711`, and `#4711` match `4711`."""


class Match(IntEnum):
    NONE = 0
    INSIDE = 1  # a longer word or number
    WHOLE_WORD = 2


class TextMatcher:
    def __init__(self, text: str) -> None:
        if len(text) > MAX_QUERY_CHARS:
            raise UsageError(f"the search text is too long: the limit is {MAX_QUERY_CHARS:,} characters")
        words = list(filter(None, re.split(_WORD_SEPARATOR, text))) or [text]
        try:
            separated_words = _WORD_SEPARATOR.encode().join(_build_variants_pattern(word) for word in words)
            pattern = _build_variants_pattern(text) + (b"|" + separated_words if words != [text] else b"")
        except UnicodeEncodeError:
            raise UsageError("the search text is not UTF-8") from None
        # Prefilter on the most selective word: prefer one with digits, then the longest.
        best_word = max(words, key=lambda word: (any(map(str.isdigit, word)), len(word)))
        self.needles = _encode_variants(best_word)
        """Each match contains one of these."""
        self._substring_regex = re.compile(pattern)
        # An escape sequence such as %20 or \n also counts as a word boundary.
        word_start = rb"(?:(?<![a-z0-9])|(?<=%[0-9a-f]{2})|(?<=\\[nrt]))"
        self._whole_word_regex = re.compile(word_start + b"(?:" + pattern + rb")(?![a-z0-9])")

    def may_match(self, lowered: bytes) -> bool:
        for variant in self.needles:  # noqa: SIM110 - any() takes twice as long, and this runs for each record
            if variant in lowered:
                return True
        return False

    def find(self, lowered: bytes) -> Match:
        first = self._substring_regex.search(lowered)
        if first is None:
            return Match.NONE
        return Match.WHOLE_WORD if self._whole_word_regex.search(lowered, first.start()) else Match.INSIDE


def _encode_variants(text: str) -> tuple[bytes, ...]:
    variants = set[str]()
    for case in {text, text.lower(), text.upper(), text.title()}:  # bytes.lower() knows only ASCII
        variants.update(json.dumps(case, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False))
        variants.update((case, quote(case, safe=":@+=,-._"), case.replace("%", "%25").replace("/", "%2F")))
    return tuple(sorted({variant.encode().lower() for variant in variants}))


def _build_variants_pattern(text: str) -> bytes:
    return b"(?:" + b"|".join(map(re.escape, _encode_variants(text))) + b")"
