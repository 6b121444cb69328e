"""Simulations of the system calls and programs that differ on macOS."""

import errno
import fcntl
import os
import stat
import sys

import pytest

from epochfence.broker import java
from epochfence.errors import UsageError
from epochfence.system import boot_id
from epochfence.system.files import replace_file

JAVA_STUB = "echo 'Unable to locate a Java Runtime.' >&2; exit 1"


def write_program(path, script):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


def simulate_full_fsync(monkeypatch, error_number=None):
    syncs = []

    def record(call, descriptor):
        syncs.append((call, "directory" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file"))

    def full_fsync(descriptor, command):
        assert command == 51
        if error_number:
            raise OSError(error_number, os.strerror(error_number))
        record("F_FULLFSYNC", descriptor)

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_fsync)
    monkeypatch.setattr(os, "fsync", lambda descriptor: record("fsync", descriptor))
    return syncs


@pytest.mark.parametrize(
    ("error_number", "call"),
    [(None, "F_FULLFSYNC"), (errno.ENOTSUP, "fsync"), (errno.ENOTTY, "fsync"), (errno.EINVAL, "fsync")],
)
def test_a_durable_write_uses_the_strongest_supported_sync(tmp_path, monkeypatch, error_number, call):
    syncs = simulate_full_fsync(monkeypatch, error_number)
    replace_file(tmp_path / "state", "new", durable=True)
    assert syncs == [(call, "file"), (call, "directory")]


def test_a_disk_error_is_not_hidden_by_the_fallback(tmp_path, monkeypatch):
    simulate_full_fsync(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        replace_file(tmp_path / "state", "new", durable=True)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("script", "expected"), [('[ "$*" = "-n kern.bootsessionuuid" ] && echo A1', "A1\n"), ("exit 1", "")]
)
def test_the_boot_id_comes_from_sysctl(tmp_path, monkeypatch, script, expected):
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(boot_id, "_SYSCTL", write_program(tmp_path / "sysctl", script))
    assert boot_id.read_boot_id() == expected


def test_the_java_stub_is_quoted_with_advice_that_works_for_homebrew(tmp_path, monkeypatch):
    write_program(tmp_path / "java", JAVA_STUB)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("JAVA_HOME", raising=False)
    with pytest.raises(UsageError, match=r"Unable to locate a Java Runtime.*export JAVA_HOME=\$\(brew --prefix"):
        java.find_java()
