"""What tests must do differently on Linux and on macOS."""

import fcntl
import os
import sys

import pytest


def replace_syncs(monkeypatch, sync):
    """Call `sync` with the descriptor, in place of each system call that makes a file durable."""
    monkeypatch.delattr(fcntl, "F_FULLFSYNC", raising=False)
    monkeypatch.setattr(os, "fdatasync", sync, raising=False)
    monkeypatch.setattr(os, "fsync", sync)


def require_second_loopback_address():
    if sys.platform != "linux":
        pytest.skip("needs 127.0.0.2")
