"""What `nodestate doctor` and the web page are told about the servers."""

from typing import Final

from nodestate.model.node import Record
from nodestate.model.text import Timestamp

CRITICAL: Final = "critical"
WARNING: Final = "warning"
UNKNOWN: Final = "unknown"
"""Something could not be checked."""
NOTE: Final = "note"
"""A choice that may well be meant, or trouble outside the servers; no alarm."""
SEVERITIES: Final = (CRITICAL, WARNING, UNKNOWN, NOTE)
"""The worst first."""
CHECKS: Final = frozenset({
    "address", "agents-without-tls", "audit-log", "backup-failing", "backup-old",
    "backups-off", "backups-unsealed", "ca-expiry", "certificate-expiry",
    "certificate-names", "clock", "dead-nodes", "digests", "disk", "duplicate-agent",
    "history", "jobs-ignored", "jobs-short", "journal", "leader-service", "memory-limits",
    "no-leader", "no-member", "no-spare", "no-vote", "open-access", "releases",
    "root-keys", "rule-budget", "rule-person", "rule-room", "rule-suspended",
    "scheduler-paused", "server-away", "server-behind", "set-aside", "token", "unchecked",
    "unhealthy-nodes",
})  # fmt: skip
"""The values of `Finding.check` in this release."""
HEAL_ADVICE: Final = "The cluster is one of 'nodestate up'. To end all its faults:"
JOURNAL_LOST: Final = "journal is not in its place"
"""How a server's log lines about that begin; `nodestate up` prints them."""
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
"""How that finding's title begins; `nodestate up` prints the finding."""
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
    """Say what to do about a journal that is not in its place, for the cause `loss`."""
    if loss == FOREIGN_PATH:
        return FOREIGN_ADVICE
    return ACCESS_ADVICE if is_access_denied(loss) else RESCUE_ADVICE


class Finding(Record, frozen=True, kw_only=True):
    """One thing that is wrong or soon will be; `Command` mends it, or shows the cause.

    `Check` names the rule, and never changes. `Severity` is `critical`, `warning`,
    `unknown` or `note`. `Server` is empty if the finding is about the whole cluster.
    """

    check: str
    severity: str
    server: str = ""
    title: str
    advice: str = ""
    command: str = ""


class ServerShown(Record, frozen=True, kw_only=True):
    """A member of the cluster; `Release` is `unknown` without `agent:read`.

    `Certificates` has the end of each certificate file that the server has loaded, by its port
    (`http`, `peer` or `rpc`). It is `null` if the server has not said. `Fault` is what
    `nodestate local` has done to the server, such as `isolated`.
    """

    name: str
    http_address: str = ""
    peer_address: str = ""
    release: str = ""
    certificates: dict[str, Timestamp] | None = None
    fault: str = ""


class Diagnosis(Record, frozen=True, kw_only=True):
    """The findings of the asked `Server`, the worst first; `Leader` is empty without one."""

    server: str = ""
    leader: str = ""
    summary: str = ""
    findings: tuple[Finding, ...] = ()
    servers: tuple[ServerShown, ...] = ()
