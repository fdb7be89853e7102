"""Keeps the released import path of `check_by_log`, which is in `cluster.checkers.log`."""

from cluster.checkers.log import check_by_log

__all__ = ["check_by_log"]
