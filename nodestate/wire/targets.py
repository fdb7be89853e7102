"""Nodes as targets of Prometheus's HTTP service discovery."""

import msgspec


class TargetGroup(msgspec.Struct, frozen=True, kw_only=True):
    """One node for Prometheus; `targets` is empty if the node has no address."""

    targets: tuple[str, ...]
    labels: dict[str, str]
