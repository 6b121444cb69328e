"""Rows that may be worse than on a release, because the changelog names the wrong result that was corrected."""

import re
from typing import NamedTuple

from tests.releases.table.outcome import Loss

_HEADINGS = ("Before you upgrade", "Corrected", "Fixed")


class Correction(NamedTuple):
    """`rows` is a regular expression. Such rows may have `losses` against `release`."""

    release: str
    rows: str
    losses: set[Loss]
    quotation: str

    def excused(self, release: str, row: str) -> set[Loss]:
        if release != self.release or not re.fullmatch(self.rows, row):
            return set()
        return self.losses - {Loss.TRUTH}

    def is_named_in(self, changelog: str) -> bool:
        """Whether a version after the release has the quotation among its corrections."""
        newer = changelog[: changelog.index(f"\n## {self.release} ")]
        sections = re.split(r"^#+ ", newer, flags=re.MULTILINE)
        return bool(self.quotation) and any(self.quotation in text for text in sections if text.startswith(_HEADINGS))


CORRECTIONS = [
    # This undo raises without a result. A lookup answers only for a whole call, so it cannot rule out a part.
    Correction("0.4.0", "undo_needs_result/.*/finish/422", {Loss.ALERT}, "is undone, not closed as absent"),
    # These requests did nothing, but the same errors come after a write.
    Correction(
        "0.4.0",
        "(declares_every_http_error|reads_response_status|value_error_after_failed_write)/.*/(request_lost|503_for_3s)",
        {Loss.ALERT, Loss.ERROR, Loss.RESULT},
        'A timeout, reset or 5xx never counts as "no effect" through a built-in, HTTP or database exception class',
    ),
    Correction(
        "0.4.0",
        "reads_field_beside_secret/.*/422",
        {Loss.RESULT},
        "or a `SecretStr` stores only the class of its errors",
    ),
    Correction(
        "0.4.0",
        "inner_failure_caught_on_resource/.*",
        {Loss.TIME},
        "An inner call that shares a `resource` with its outer call raises `NotDone` only after its last undo",
    ),
    Correction(
        "0.4.0",
        "double_click/.*/undo/(answer_late|lands_late|422)",
        {Loss.TIME},
        'A repeated call of a tool with `idempotent=True` and `in_doubt="undo"` waits for a live first attempt',
    ),
    # 0.5.0 ran this work outside the fence, where it could be late or lose its answer and still stand.
    Correction(
        "0.5.0",
        "(async_under_plain_decorator|returns_coroutine)/.*/(answer_lost|undo/answer_late)",
        {Loss.ERROR, Loss.RESULT},
        "is now awaited inside the attempt, under its deadline",
    ),
    # 0.4.0 failed every call of these tools at once.
    Correction(
        "0.4.0",
        "(async_under_plain_decorator|forgotten_await|returns_coroutine|returns_task)/.*/undo/answer_late",
        {Loss.TIME},
        "is now awaited inside the attempt, under its deadline",
    ),
    Correction(
        "0.5.0",
        "async_generator_under_decorator/.*",
        {Loss.ERROR, Loss.RESULT},
        "A tool that returned its body as an async generator committed before it had run",
    ),
    Correction(
        "0.5.0",
        "unchecked_status/.*/finish/422",
        {Loss.TIME},
        "Three equal errors no longer end the retries",
    ),
    Correction(
        "0.5.0",
        "read_before_write/.*/read_429",
        {Loss.ALERT, Loss.ERROR, Loss.RESULT},
        "A 429 to a GET is now in doubt",
    ),
    # The same error follows a failed read-back, and urllib's errors do not show the method.
    *(
        Correction(
            release,
            "value_error_after_failed_read/.*/read_timeout",
            {Loss.ALERT, Loss.RESULT},
            "It is now in doubt after any lost request, a read included",
        )
        for release in ("0.4.0", "0.6.0")
    ),
    # These requests did nothing, but the tools raise the same error after a 504.
    Correction(
        "0.6.0",
        "(own_status_constant|crossed-.*-(context|from_none)-is_refusal)/.*/(422|connection_refused)",
        {Loss.ERROR},
        "never as a constant of its class",
    ),
    Correction(
        "0.6.0",
        "(undeclared_sdk_error|crossed-(http_client-from_error|.*-context|.*-from_none)-undeclared)/.*/finish/422",
        {Loss.ERROR, Loss.TIME},
        "It now counts only if the tool declares `is_refusal`",
    ),
    # The caller gets the refusal that it has declared, as in 0.6.0. 0.5.0 could not read its status.
    Correction(
        "0.5.0",
        "(own_status_from_backend|crossed-http_client-unwrapped-is_refusal)/.*/422",
        {Loss.ERROR},
        "A hand-written client that declares it keeps its refusals",
    ),
]
