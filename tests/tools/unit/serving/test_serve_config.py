"""A mistake in the config of `epochfence serve` names its line, and never shows a value."""

import re
import tomllib
from pathlib import Path

import pytest

from epochfence.errors import UsageError
from epochfence.serving.config import ServeConfig, read_config
from tests.support.markdown import blocks

RIGHT = '# the shop\n[tools.book]\nurl = "http://shop/book"\nno_effect = [\n  409,\n]\nundo_url = false\n'


@pytest.mark.parametrize(
    ("text", "line", "cause"),
    [
        (RIGHT + "timeout = 5\n", 8, "timeout_s"),
        (RIGHT + 'timeout_s = "secret"\n', 8, "a number of seconds"),
        (RIGHT + "settle_s = nan\n", 8, "a number of seconds"),
        (RIGHT.replace("409", "200"), 4, "statuses from 300"),
        (RIGHT.replace("409", "504"), 4, "prove nothing"),
        (RIGHT.replace("http://", "http://me:secret@"), 3, "Authorization"),
        (RIGHT.replace("undo_url = false\n", ""), 2, "false if nothing can undo"),
        (RIGHT.replace("undo_url", "undo_uri"), 7, "undo_url"),
        (RIGHT.replace("false", "true"), 7, "or false"),
        (RIGHT.replace("http://", "secret@"), 3, "http://"),
        (RIGHT + 'headers = { A = "secret ${NOT_SET_ANYWHERE}" }\n', 8, "NOT_SET_ANYWHERE is not set"),
        (RIGHT + 'headers = { A = "secret\\nB: c" }\n', 8, "one line"),
        (RIGHT + 'headers = { Idempotency-Key = "secret" }\n', 8, "itself"),
        (RIGHT + 'journal = "secret"\n', 8, "above the first table"),
        (RIGHT + "idempotent = secret\n", 8, "invalid TOML"),
        ("[tools]\nbook = 1\n", 2, "must be a table"),
        ("", 1, "`tools` is missing"),
    ],
)
def test_a_mistake_names_its_line(tmp_path, text, line, cause):
    (tmp_path / "tools.toml").write_text(text)
    with pytest.raises(UsageError, match=rf"line {line}\b") as raised:
        read_config(tmp_path / "tools.toml")
    assert cause in str(raised.value)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_reads_alike(tmp_path, encoding):
    (tmp_path / "tools.toml").write_text(RIGHT, encoding, newline="\r\n")
    assert read_config(tmp_path / "tools.toml") == ServeConfig.model_validate(tomllib.loads(RIGHT))


def test_the_reference_shows_the_defaults():
    (shown,) = blocks((Path(__file__).parents[4] / "docs/reference/http.md").read_text("utf-8"), "toml")
    required = re.sub(r"(?m)^(?!\[|url|undo_url|journal).*$", "", shown)
    assert ServeConfig.model_validate(tomllib.loads(shown)) == ServeConfig.model_validate(tomllib.loads(required))
