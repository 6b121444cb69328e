"""A file is replaced whole, and a lock has one holder."""

import os
import stat
import subprocess

import pytest

from epochfence.system.detached import read_startup_report, start_module
from epochfence.system.files import replace_file, write_private
from epochfence.system.locks import lock_directory, try_lock


def rights_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("durable", [False, True])
def test_a_replaced_file_keeps_its_rights_unless_it_is_private(tmp_path, durable):
    path = tmp_path / "state"
    replace_file(path, "one", durable=durable)
    path.chmod(0o640)
    replace_file(path, "twö", durable=durable)
    assert (path.read_text("utf-8"), rights_of(path)) == ("twö", 0o640)
    replace_file(path, "secret", private=True, durable=durable)
    assert rights_of(path) == 0o600
    assert list(tmp_path.iterdir()) == [path]


def test_a_write_that_fails_leaves_the_old_file_and_nothing_else(tmp_path):
    path = tmp_path / "state"
    replace_file(path, "old")
    with pytest.raises(UnicodeEncodeError):
        replace_file(path, "new \ud800")
    assert path.read_text() == "old"
    assert list(tmp_path.iterdir()) == [path]


def test_a_locked_folder_is_free_again_after_the_block(tmp_path):
    other = os.open(tmp_path, os.O_RDONLY)
    with lock_directory(tmp_path):
        assert not try_lock(other)
    assert try_lock(other)
    os.close(other)


def test_a_report_ends_when_its_last_writer_has_closed_the_pipe(tmp_path):
    (tmp_path / "this.py").write_text("print('a file in the working directory')")
    reader, writer = os.pipe()
    with pytest.raises(TimeoutError):
        read_startup_report(reader, 0)
    process = start_module("this", [], pass_fds=(), stdout=writer, stderr=subprocess.DEVNULL, cwd=str(tmp_path))
    os.close(writer)
    assert read_startup_report(reader, 60).startswith("The Zen of Python")
    assert process.wait() == 0
    os.close(reader)


def test_a_private_write_leaves_the_mode_of_a_pipe_alone(tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    pipe.chmod(0o666)
    with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        write_private(pipe, b"page")
        assert (reader.read(), pipe.stat().st_mode & 0o777) == (b"page", 0o666)
