"""The servers' diagnosis for `nodestate doctor` and the web page, and the texts of its advice."""

from collections.abc import Iterable
from typing import Final

from nodestate.model.node import Record
from nodestate.model.text import Timestamp

CRITICAL: Final = "critical"
WARNING: Final = "warning"
UNKNOWN: Final = "unknown"
"""Something could not be checked."""
NOTE: Final = "note"
"""No alarm: a setting that may well be intended, or trouble outside the servers."""
SEVERITIES: Final = (CRITICAL, WARNING, UNKNOWN, NOTE)
"""All severities, the worst first."""
CHECKS: Final = frozenset({
    "address", "agents-without-tls", "alert-unheard", "audit-log",
    "backup-failing", "backup-old",
    "backups-off", "backups-unsealed", "ca-expiry", "certificate-expiry",
    "certificate-names", "clock", "clock-step", "dead-nodes", "digests", "disk",
    "duplicate-agent",
    "fault", "history", "jobs-ignored", "jobs-short", "journal", "leader-service", "memory-limits",
    "no-leader", "no-member", "no-spare", "no-vote", "open-access", "open-root-key", "releases",
    "root-keys", "rule-budget", "rule-person", "rule-room", "rule-suspended",
    "scheduler-paused", "server-away", "server-behind", "set-aside", "token", "unchecked",
    "unhealthy-nodes",
})  # fmt: skip
"""The values of `Finding.check` in this release."""
HEAL_ADVICE: Final = "The cluster is one of 'nodestate up'. To end all its faults:"
JOURNAL_LOST: Final = "journal is not in its place"
"""The start of a server's log lines about a lost journal; `nodestate up` prints those lines."""
FOREIGN_PATH: Final = "data_dir now leads to another server's data"
FOREIGN_ADVICE: Final = (
    "Stop this server, but do not kill it. It leaves that data alone. If its own directory was"
    " only moved, it saves its state there: its log says whether the state is saved. Check"
    " which directory is at data_dir before the next start."
)
SAVING_AT_STOP: Final = "saving the state before the stop"
STARTS_EMPTY: Final = (
    "data directory was removed: the server starts empty, with its last state aside"
)
RESCUE_ADVICE: Final = (
    "Do not kill this server: it tries to save its state now, and when it is stopped."
    " If a majority of the servers is sound, replace this server: stop it, and start it"
    " with an empty data directory. Otherwise wait until its log says that the state is"
    " saved, stop all servers, and give their newest snapshot and the keyring to"
    " 'nodestate operator import'. A refused start prints that command."
)
ACCESS_ADVICE: Final = (
    "Give the data directory and its files back to the server's user, who must also be able"
    " to enter the folders above it. Delete nothing: a running server then recovers by itself,"
    " and a stopped one starts."
)
MAJORITY_LOST: Final = "No leader can be elected"
"""The start of the title of the finding that a majority has lost its data.

`nodestate up` prints that finding.
"""
PUT_BACK_ADVICE: Final = (
    "If a data directory was only moved, or its volume is not mounted: stop that server, put"
    " the directory back (never an older copy), and start the server."
)
EMPTY_ADVICE: Final = (
    "A member with an empty data directory gets its vote back only from a leader, and a"
    f" leader needs a majority that has kept its data. {PUT_BACK_ADVICE}"
)


def is_access_denied(loss: str) -> bool:
    return "Permission denied" in loss or "Operation not permitted" in loss


def advice_for_loss(loss: str) -> str:
    """Return the advice for a server that has lost its journal; `loss` is the cause, as text."""
    if loss == FOREIGN_PATH:
        return FOREIGN_ADVICE
    return ACCESS_ADVICE if is_access_denied(loss) else RESCUE_ADVICE


class Finding(Record, frozen=True, kw_only=True):
    """A present or coming problem of the cluster; `Command` mends it, or shows the cause.

    `Check` names the rule, and never changes. `Severity` is `critical`, `warning`,
    `unknown` or `note`. `Server` is empty if the finding is about the whole cluster.
    """

    check: str
    severity: str
    server: str = ""
    title: str
    advice: str = ""
    command: str = ""


class LinkShown(Record, frozen=True, kw_only=True):
    """One direction between two servers, which a fault has cut, or slowed down by `Delay`."""

    sender: str
    receiver: str
    cut: bool = False
    delay: str = ""


class FaultShown(Record, frozen=True, kw_only=True):
    """A fault of a cluster of `nodestate up`; `State` completes the sentence "`Server` is …".

    With `TakesOut`, the server can neither lead nor vote. `TimeLeft` is empty if the fault lasts
    until it is healed.
    """

    kind: str
    server: str
    state: str
    takes_out: bool = False
    time_left: str = ""
    links: tuple[LinkShown, ...] = ()

    @property
    def timed_state(self) -> str:
        return f"{self.state}, {self.time_left} left" if self.time_left else self.state

    @property
    def title(self) -> str:
        return f"{self.server} is {self.timed_state}"


class RecentFault(Record, frozen=True, kw_only=True):
    """One of the last faults of a cluster of `nodestate up`; `Ended` is `null` while it lasts."""

    server: str
    state: str
    began: Timestamp
    ended: Timestamp


class ServerStatus(Record, frozen=True, kw_only=True):
    """What a server says of itself, without asking a peer.

    `Role` is `leader`, `follower`, `no leader` or `removed`. The faults are those of all servers
    of a cluster of `nodestate up`, and `RecentFaults` has the oldest first.
    """

    name: str
    role: str
    faults: tuple[FaultShown, ...] = ()
    recent_faults: tuple[RecentFault, ...] = ()


def states_of(name: str, faults: Iterable[FaultShown]) -> str:
    """Return the field `Fault` of a server, such as `paused, isolated`."""
    return ", ".join(one.state for one in faults if one.server == name)


class ServerShown(Record, frozen=True, kw_only=True):
    """A member of the cluster; `Release` is `unknown` without `agent:read`.

    `Certificates` has the expiry time of each certificate that the server has loaded, by port
    (`http`, `peer` or `rpc`). It is `null` if the server has not reported them. `Fault` is the
    fault that `nodestate local` has injected into the server, such as `isolated`. `Role` is
    as in the server's own `ServerStatus`, and empty if the server has not reported it.
    """

    name: str
    role: str = ""
    http_address: str = ""
    peer_address: str = ""
    release: str = ""
    certificates: dict[str, Timestamp] | None = None
    fault: str = ""


class Diagnosis(Record, frozen=True, kw_only=True):
    """The problems that `Server` has found, the worst first; `Leader` is empty if there is none."""

    server: str = ""
    leader: str = ""
    summary: str = ""
    findings: tuple[Finding, ...] = ()
    servers: tuple[ServerShown, ...] = ()
    faults: tuple[FaultShown, ...] = ()
