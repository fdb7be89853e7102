"""Lowers this process's limit on open files."""

import resource
from contextlib import contextmanager

import psutil

SPARE = 256


@contextmanager
def few_open_files():
    """Allow only a few more files than are open, and yield that limit.

    A fixed limit would not do: each port that an earlier test has reserved is still open.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = psutil.Process().num_fds() + SPARE
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    try:
        yield limit
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
