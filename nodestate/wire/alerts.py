"""The notifications that Prometheus' Alertmanager sends, and the answer to them.

Unlike in other bodies, the keys of a notification begin in lower case.
"""

import msgspec

from nodestate.model.node import Record


class AlertSent(msgspec.Struct, frozen=True, kw_only=True):
    """An alert, which its labels identify; `status` is `firing` or `resolved`."""

    status: str = ""
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None


class AlertsSent(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Alertmanager's webhook body in version 4; `status` and the shared labels are not used."""

    version: str = ""
    truncated_alerts: int = 0
    alerts: list[AlertSent] | None = None
    receiver: str = ""
    status: str = ""
    group_key: str = ""
    group_labels: dict[str, str] | None = None
    common_labels: dict[str, str] | None = None
    common_annotations: dict[str, str] | None = None
    external_url: str = msgspec.field(name="externalURL", default="")


class AlertSkipped(Record, frozen=True, kw_only=True):
    """An alert that changed no node, and why; `Node` is the value of the alert's node label."""

    condition: str
    node: str
    reason: str


class AlertsTaken(Record, frozen=True, kw_only=True):
    """The result of a notification: how many conditions changed, and which alerts were skipped.

    `Skipped` may list only the first of the `SkippedCount` alerts.
    """

    index: int
    changed_count: int
    skipped_count: int
    skipped: tuple[AlertSkipped, ...]
