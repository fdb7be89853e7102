"""Helpers for tests that depend on the operating system: syncs, listings, loopback addresses."""

import errno
import fcntl
import os
import stat
import sys
from contextlib import contextmanager

import pytest


def replace_syncs(monkeypatch, sync):
    """Call `sync` with the descriptor, in place of each system call that makes a file durable."""
    monkeypatch.delattr(fcntl, "F_FULLFSYNC", raising=False)
    monkeypatch.setattr(os, "fdatasync", sync, raising=False)
    monkeypatch.setattr(os, "fsync", sync)


@contextmanager
def failing_directory_syncs(only=None):
    """Fail each sync of a directory, or of the directory `only`; syncs of files work."""

    def sync(descriptor):
        status = os.fstat(descriptor)
        is_meant = only is None or os.path.samestat(status, only.stat())
        if stat.S_ISDIR(status.st_mode) and is_meant:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    with pytest.MonkeyPatch.context() as patch:
        replace_syncs(patch, sync)
        yield


def list_each_descriptor_once(monkeypatch):
    """Make `os.listdir` on a directory's descriptor empty after its first use, as on sshfs."""
    listdir = os.listdir

    def list_once(directory):
        if not isinstance(directory, int):
            return listdir(directory)
        if os.lseek(directory, 0, os.SEEK_CUR):
            return []
        names = listdir(directory)
        os.lseek(directory, 1, os.SEEK_SET)
        return names

    monkeypatch.setattr(os, "listdir", list_once)


def require_second_loopback_address():
    if sys.platform != "linux":
        pytest.skip("needs 127.0.0.2")
