"""The released name of `cluster.checkers.log`."""

from cluster.checkers.log import check_by_log

__all__ = ["check_by_log"]
