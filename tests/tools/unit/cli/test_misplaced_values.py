"""A valid value in the wrong place gets its fix, and the right place gets no warning."""

import sqlite3
from contextlib import closing

import pytest

from epochfence.errors import UsageError
from epochfence.text.input import read_file


def test_a_log_as_a_text_file(tmp_path):
    with closing(sqlite3.connect(tmp_path / "log")) as database:
        database.execute("create table a (b)")
    with pytest.raises(UsageError, match="--log file:PATH"):
        read_file(tmp_path / "log")
