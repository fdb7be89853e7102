"""Moved to `deployment`."""

from nodestate.model.deployment import GroupRollout

__all__ = ["GroupRollout"]
