"""Turns facts about the servers into the findings of `doctor`; `diagnose` is a pure function.

No permission is checked here: a finding may show any fact that it is given. `handlers` gathers the
facts, and leaves out those that the caller may not know. docs/reference/doctor.md lists the checks.
"""

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from nodestate.interfaces import UNKNOWN_RELEASE
from nodestate.model.clock_steps import ClockStep, format_step
from nodestate.model.text import NANOSECONDS, Timestamp, format_duration
from nodestate.raft.members import VOTERS_MAX
from nodestate.server.calls.checkups import Checkup
from nodestate.system.metrics import FAILING_SERVICES, SET_ASIDE_RECORDS
from nodestate.wire.doctor import (
    ACCESS_ADVICE,
    CRITICAL,
    EMPTY_ADVICE,
    HEAL_ADVICE,
    MAJORITY_LOST,
    NOTE,
    PUT_BACK_ADVICE,
    SEVERITIES,
    UNKNOWN,
    WARNING,
    Diagnosis,
    FaultShown,
    Finding,
    ServerShown,
    advice_for_loss,
    is_access_denied,
    states_of,
)

DAY_S: Final = 86_400
CERTIFICATE_S_MIN: Final = 30 * DAY_S
AUTHORITY_S_MIN: Final = 90 * DAY_S
"""`doctor` warns when a CA expires within this time. The warning comes earlier than for a
certificate, since a new CA has to reach every agent and client."""
CLOCK_OFFSET_S_MAX: Final = 2.0
RECENT_STEP_S_MAX: Final = 3600.0
STEPS_SHOWN_MAX: Final = 3
BACKUP_INTERVALS_MAX: Final = 2

READ_LOG: Final = "journalctl -u nodestate -n 50"
RESTART: Final = "systemctl restart nodestate"
SAVE_STALE: Final = "nodestate operator snapshot save -stale -keyring last.keyring"
_CHECKS_OF_FAULTS: Final = {
    "partition": ("server-behind", "unchecked"),
    "slow_link": ("server-behind", "unchecked"),
    "slow_disk": ("server-behind",),
    "fill_disk": ("disk",),
    "skew_clock": ("clock",),
}
"""The further checks that a fault of a local cluster can fail. The remedy is then to heal it."""
_PORTS: Final = {"api": "http", "replication": "peer", "rpc": "rpc"}


class ServerFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that `doctor` has gathered about one server.

    `trailing_entries` and `silence_s` are as the leader sees the server. `is_out` is set if a
    fault of a local cluster keeps the server from leading and voting.
    """

    name: str
    is_voter: bool
    answers: bool
    role: str = ""
    http_address: str = ""
    peer_address: str = ""
    release: str = UNKNOWN_RELEASE
    gauges: Mapping[str, float] = {}
    checkup: Checkup | None = None
    trailing_entries: int = 0
    silence_s: float = 0.0
    is_lag_unknown: bool = False
    """Set on the asked server's own facts if the leader did not say how far the members lag."""
    is_out: bool = False
    has_other_directory: bool = False
    """Set if the asked server's log does not list this server's present data directory."""
    is_too_old: bool = False
    """Set if the asked server refused the server's release when it last reached the server."""

    @property
    def is_emptied(self) -> bool:
        """Say whether the server has a new data directory, with only the log's first entry.

        `has_other_directory` alone proves nothing: the asked server's log may be too old to know
        that the disk was replaced.
        """
        return (
            self.has_other_directory
            and self.gauge("replication_log_entries") == 1
            and self.gauge("replication_commit_index") <= 1
        )

    @property
    def is_away(self) -> bool:
        return self.is_out or not self.answers

    @property
    def has_lost_journal(self) -> bool:
        return bool(self.gauge("replication_journal_lost"))

    def gauge(self, name: str) -> float:
        return self.gauges.get(f"nodestate_{name}", 0.0)

    @property
    def certificate_ends_s(self) -> dict[str, float]:
        """Return when each port's certificate expires; a port without one is left out."""
        return {
            port: end_s
            for room, port in _PORTS.items()
            if (end_s := self.gauge(f"{room}_certificate_expires_at_seconds"))
        }


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about the cluster that `diagnose` judges, as the server `asked` sees them.

    `servers` always includes the asked server, even if it is not a member.
    """

    now_s: float
    asked: str
    leader: str
    servers: tuple[ServerFacts, ...]
    is_formed: bool
    is_member: bool
    trailing_entries_max: int
    silence_s_max: float
    is_paused: bool
    has_acls: bool
    awaits_bootstrap: bool
    may_anybody_write: bool
    has_variables: bool
    uses_open_key: bool
    is_permitted: bool
    is_local: bool = False
    """Whether this is a throwaway cluster that `nodestate up` runs."""
    faults: tuple[FaultShown, ...] = ()
    clock_steps: tuple[ClockStep, ...] = ()
    scheme: str = "http"
    configured_addresses: tuple[str, ...] = ()
    """The HTTP addresses of the servers in the asked server's settings."""
    about_nodes: tuple[Finding, ...] = ()
    """The findings of `rule_findings`. They are computed beforehand, because that takes many
    steps."""

    def is_behind(self, server: ServerFacts) -> bool:
        return (
            server.trailing_entries > self.trailing_entries_max
            or server.silence_s > self.silence_s_max
        )

    @property
    def own(self) -> ServerFacts:
        return next(one for one in self.servers if one.name == self.asked)

    @property
    def voters(self) -> list[ServerFacts]:
        return [one for one in self.servers if one.is_voter]

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def voters_with_data(self) -> list[ServerFacts]:
        """Return the voters that are not known to have lost their data directory."""
        return [one for one in self.voters if not one.is_emptied]

    @property
    def has_lost_majority(self) -> bool:
        return not self.leader and 0 < len(self.voters_with_data) < self.quorum

    @property
    def is_left_empty(self) -> bool:
        """Say whether the asked server has lost its data, and has no leader to copy it from."""
        return not self.leader and self.own.is_emptied

    @property
    def spare_count(self) -> int:
        """Return how many more voters may fail; negative without a majority."""
        well = [
            one
            for one in self.voters_with_data
            if not (one.is_away or self.is_behind(one))
        ]
        return len(well) - self.quorum


def diagnose(facts: Facts) -> Diagnosis:
    """Return the findings, the worst first; within a severity, causes come first."""
    if not _is_leader_in_reach(facts):
        facts = msgspec.structs.replace(facts, leader="")
    findings = [
        finding
        for rule in (
            _faults,
            _members,
            _leader,
            _leaders_work,
            _access,
            _backups,
            _clock_steps,
            _unchecked,
        )
        for finding in rule(facts)
    ]
    findings += (
        msgspec.structs.replace(finding, server=server.name)
        for rule in (
            _journal,
            _disk,
            _certificates,
            _clock,
            _root_keys,
            _backup,
            _ports,
            _files,
        )
        for server in facts.servers
        for finding in rule(server, facts)
    )
    findings += facts.about_nodes
    if facts.is_local:
        findings = list(_for_local_cluster(findings, facts))
    findings.sort(key=lambda one: SEVERITIES.index(one.severity))
    return Diagnosis(
        server=facts.asked,
        leader=facts.leader,
        summary=_leadership(facts) + _newest_backup(facts),
        findings=tuple(findings),
        servers=tuple(_shown(one, facts) for one in facts.servers),
        faults=facts.faults,
    )


def _is_leader_in_reach(facts: Facts) -> bool:
    """Say whether the leader that the asked server believes in can really be reached.

    If the asked server leads, it must reach a majority. Raft's own view is not enough: a server
    that is cut off keeps its leader until a timeout.
    """
    if facts.own.is_out:
        return False
    if facts.leader == facts.asked:
        return sum(not one.is_away for one in facts.voters) >= facts.quorum
    return any(one.name == facts.leader and not one.is_away for one in facts.servers)


def _for_local_cluster(findings: list[Finding], facts: Facts) -> Iterator[Finding]:
    """Fit the advice to a throwaway cluster, which has no systemd and needs no backups."""
    heal = f"nodestate local heal -address=http://{facts.own.http_address}"
    healed = {"fault", "server-away", "no-spare", "no-member"}
    for fault in facts.faults:
        healed.update(_CHECKS_OF_FAULTS.get(fault.kind, ()))
    if not (facts.has_lost_majority or facts.is_left_empty):
        healed.add("no-leader")
    for one in findings:
        if one.check in healed and one.severity != NOTE:
            yield msgspec.structs.replace(one, advice=HEAL_ADVICE, command=heal)
        elif one.check != "backups-off":
            yield one


def _shown(server: ServerFacts, facts: Facts) -> ServerShown:
    ends = {
        port: Timestamp(int(end_s) * NANOSECONDS)
        for port, end_s in server.certificate_ends_s.items()
    }
    return ServerShown(
        name=server.name,
        role=server.role,
        http_address=server.http_address,
        peer_address=server.peer_address,
        release=server.release,
        certificates=ends if server.gauges else None,
        fault=states_of(server.name, facts.faults),
    )


def _leadership(facts: Facts) -> str:
    if not facts.leader:
        text = f"Without a leader, nothing can be changed through {facts.asked}."
        unknown = [one for one in facts.voters if not (one.answers or one.is_out)]
        if len(unknown) >= facts.quorum:
            return f"{text} The servers that it cannot reach may have a leader."
        return text
    if len(facts.servers) == 1:
        return f"{facts.leader} leads, and has no peers."
    if lost := [one for one in facts.servers if one.has_lost_journal]:
        share = f"{len(lost)} of {len(facts.servers)} servers"
        return f"{facts.leader} leads. {share} would fail at a restart."
    if facts.spare_count <= 0:
        return f"{facts.leader} leads. The cluster needs every server that still works."
    if (
        facts.faults
    ):  # a server that counts as spare may have a cut link, or a full disk
        return f"{facts.leader} leads, despite {_counted(len(facts.faults), 'injected fault')}."
    spare = _counted(facts.spare_count, "server")
    return f"{facts.leader} leads. The cluster would survive the loss of {spare}."


def _newest_backup(facts: Facts) -> str:
    ages_s = [
        one.gauge("backup_age_seconds")
        for one in facts.servers
        if one.gauge("backup_files")
    ]
    return f" The newest backup is {_duration(min(ages_s))} old." if ages_s else ""


# The cluster


def _faults(facts: Facts) -> Iterator[Finding]:
    """Name the faults of a local cluster that take no server out; `_members` names the others."""
    for fault in facts.faults:
        if not fault.takes_out:
            yield Finding(
                check="fault", severity=WARNING, server=fault.server, title=fault.title
            )


def _members(facts: Facts) -> Iterator[Finding]:
    if not facts.is_member or facts.is_left_empty:
        return  # the members refuse the asked server, which would report them as away
    has_room_for_voter = len(facts.voters) < VOTERS_MAX
    for server in facts.servers:
        name = server.name
        if facts.own.is_out and not server.is_out:
            continue  # the asked server's own fault explains why `server` is not heard
        if server.is_away and server.is_too_old:
            yield Finding(
                check="server-away",
                severity=WARNING,
                server=name,
                title=f"{name} is refused, because its release is too old",
                advice="Servers run beside the previous release only. Keep its data directory,"
                " and upgrade it as 'Upgrade from an older release' in CHANGELOG.md says. It"
                " then catches up by itself.",
            )
        elif server.is_away:
            yield Finding(
                check="server-away",
                severity=WARNING,
                server=name,
                title=_absence(server, facts),
                advice=f"It is stopped or frozen, or {facts.asked} cannot reach its peer"
                " port. If it has moved and the old server is dead, give its new addresses to"
                " 'nodestate operator raft add-peer'. Otherwise read its log, and start it"
                " again. On its machine:",
                command=f"{READ_LOG}; {RESTART}",
            )
        elif facts.is_behind(server):
            yield Finding(
                check="server-behind",
                severity=WARNING,
                server=name,
                title=f"{name} does not keep up with the leader",
                advice="That is normal just after a start. If it lasts, check its disk, and"
                f" the network to {facts.leader}. To see how far behind it is:",
                command="nodestate operator autopilot health",
            )
        elif not server.is_voter and has_room_for_voter:
            yield Finding(
                check="no-vote",
                severity=WARNING,
                server=name,
                title=f"{name} has no vote yet",
                advice="It gets one when it has caught up and stored the root keys. If this"
                " lasts, the log says why. On the leader's machine:",
                command=READ_LOG,
            )
    releases = {
        one.name: one.release for one in facts.servers if one.release != UNKNOWN_RELEASE
    }
    if len(set(releases.values())) > 1:
        listed = ", ".join(f"{name} {release}" for name, release in releases.items())
        yield Finding(
            check="releases",
            severity=WARNING,
            title=f"The servers run different releases: {listed}",
            advice="New features stay off until the upgrade is finished. On one older server"
            " at a time, with the new release's wheel:",
            command="/opt/nodestate/bin/pip install nodestate-*.whl"
            " && nodestate server install",
        )


def _absence(server: ServerFacts, facts: Facts) -> str:
    if server.is_out:
        states = [
            one.timed_state
            for one in facts.faults
            if one.server == server.name and one.takes_out
        ]
        return f"{server.name} is {' and '.join(states)}"
    if facts.leader:
        return f"{server.name} does not answer"
    # The asked server may itself be the one that is cut off.
    return f"{facts.asked} cannot reach {server.name}"


def _leader(facts: Facts) -> Iterator[Finding]:
    if any(one.gauge("replication_in_dispute") for one in facts.servers):
        yield Finding(
            check="digests",
            severity=CRITICAL,
            title="The servers disagree about the state",
            advice="No majority has the same digest: a defect, or faulty hardware. Save each"
            " server's state, report it, and rebuild the cluster from the best snapshot.",
            command="nodestate operator snapshot save -stale -address ADDRESS FILE",
        )
    if not facts.is_formed:
        yield Finding(
            check="no-leader",
            severity=CRITICAL,
            server=facts.asked,
            title=f"{facts.asked} is in no cluster yet",
            advice="A new cluster forms once all its servers run and reach each other's peer"
            " ports. A server with join = true waits for add-peer. On each machine:",
            command=READ_LOG,
        )
    elif facts.is_left_empty:
        # Empty servers refuse each other, and know only the cluster's first members.
        urls = ",".join(f"{facts.scheme}://{one}" for one in facts.configured_addresses)
        yield Finding(
            check="no-leader",
            severity=CRITICAL,
            server=facts.asked,
            title=f"{facts.asked} has an empty data directory, and no leader",
            advice=f"{EMPTY_ADVICE} To learn which servers have the data, ask all:",
            command=f"nodestate doctor -address={urls or 'ADDRESSES'}",
        )
    elif not facts.is_member:
        yield Finding(
            check="no-member",
            severity=CRITICAL,
            server=facts.asked,
            title=f"{facts.asked} is not a member of the cluster",
            advice="It was removed, or is not added yet. Stop it, or ask a member to add it:",
            command=f"nodestate operator raft add-peer -peer-id {facts.asked}"
            " -peer-address HOST:PORT -peer-http HOST:PORT",
        )
    elif facts.has_lost_majority:
        yield _lost_majority(facts)
    elif not facts.leader:
        yield _no_leader(facts)
    elif facts.spare_count <= 0:
        yield _no_spare(facts)


def _lost_majority(facts: Facts) -> Finding:
    left = facts.voters_with_data
    best = max(left, key=lambda one: one.gauge("replication_commit_index"))
    copy = "last" if len(left) == 1 else "newest"
    has = "has" if all(one.answers for one in left) else "may have"
    advice = (
        f"Keep the data directory of {best.name}. {PUT_BACK_ADVICE}"
        f" If the data is lost, rebuild the cluster from the {copy} copy, which may lack the last"
        " writes: save it, stop all servers, add .old to the name of each data directory, run"
        " 'nodestate operator import -config SETTINGS -keyring last.keyring last.snap' for"
        " one server only, and start all servers."
    )
    flags = f"-address={facts.scheme}://{best.http_address}"
    if facts.has_acls:
        host, _, port = best.http_address.rpartition(":")
        advice += (
            f" With ACLs, a save needs a leader. So first stop {best.name}, and run it as its"
            " user, without ACLs and for its own machine only: 'NODESTATE_ACL_ENABLED=false"
            f" NODESTATE_HTTP=127.0.0.1:{port} NODESTATE_RPC=127.0.0.1:0 nodestate agent"
            " -config SETTINGS'. For that run only, comment out any acl_bootstrap_sha256."
            " Save on that machine."
        )
        flags = f"-address={facts.scheme}://127.0.0.1:{port}"
        if facts.scheme == "https":
            flags += f" -tls-server-name={host.strip('[]')}"
    return Finding(
        check="no-leader",
        severity=CRITICAL,
        title=f"{MAJORITY_LOST}: the data of {_emptied_names(facts)} is gone, and"
        f" {best.name} {has} the {copy} copy",
        advice=f"{advice} To save the copy:",
        command=f"{SAVE_STALE} {flags} last.snap",
    )


def _emptied_names(facts: Facts) -> str:
    return " and ".join(one.name for one in facts.servers if one.is_emptied)


def _no_leader(facts: Facts) -> Finding:
    if facts.own.is_out:
        title = f"{_absence(facts.own, facts)}, so it has no leader"
        return Finding(check="no-leader", severity=CRITICAL, title=title)
    # A wrong clock or a bad disk is no cause by itself, so neither is named here.
    if causes := [one.title for one in facts.faults if one.takes_out or one.links]:
        title = f"{facts.asked} has no leader: {', '.join(causes)}"
        return Finding(check="no-leader", severity=CRITICAL, title=title)
    if facts.spare_count >= 0:
        return Finding(
            check="no-leader",
            severity=CRITICAL,
            title=f"{facts.asked} knows no leader, although a majority answers",
            advice="An election takes seconds. If this lasts, look for slow disks and broken"
            " connections. On each machine:",
            command=READ_LOG,
        )
    source = "what is left. To save that"
    command = f"{SAVE_STALE} last.snap"
    title = f"{facts.asked} reaches no majority, so it has no leader"
    if emptied := _emptied_names(facts):
        title += f"; the data of {emptied} is gone"
        address = f"{facts.scheme}://{facts.own.http_address}"
        command = f"{SAVE_STALE} -address={address} last.snap"
    if facts.has_acls:  # then a save needs a leader
        source = f"the newest backup or snapshot. On the machine of {facts.asked}"
        command = "ls -lt BACKUP_DIR DATA_DIR/snapshot-*.snap"
    return Finding(
        check="no-leader",
        severity=CRITICAL,
        title=title,
        advice=f"Tasks keep running. Writes need {_counted(-facts.spare_count, 'more server')}:"
        " start those that do not answer, or mend the network. If their disks are lost,"
        f" rebuild the cluster from {source}:",
        command=command,
    )


def _no_spare(facts: Facts) -> Finding:
    if len(facts.servers) >= 3:
        return Finding(
            check="no-spare",
            severity=WARNING,
            title="If one more server fails, nothing can be changed",
            advice="Restart no healthy server now. Bring the others back; if a machine is"
            " gone for good, add a new server, and then remove the old one:",
            command="nodestate operator raft remove-peer -peer-id NAME",
        )
    return Finding(
        check="no-spare",
        severity=NOTE if len(facts.servers) == 1 else WARNING,
        title="There is no spare server",
        advice="With three servers, the cluster would survive the loss of one.",
        command="nodestate cluster add-server -dir FOLDER -server NAME=HOST",
    )


def _leaders_work(facts: Facts) -> Iterator[Finding]:
    if any(one.gauges.get(FAILING_SERVICES) for one in facts.servers):
        yield Finding(
            check="leader-service",
            severity=CRITICAL,
            title="A service of the leader keeps failing",
            advice="The leader's log has the error, under 'leader service failed'; report a"
            " traceback as a defect. To see which service it is:",
            command="nodestate operator autopilot health",
        )
    count = round(max(one.gauges.get(SET_ASIDE_RECORDS, 0) for one in facts.servers))
    if count:
        what = "a job or node" if count == 1 else f"{count} jobs or nodes"
        yield Finding(
            check="set-aside",
            severity=WARNING,
            title=f"The leader has set {what} aside",
            advice="The status of each says why, and the leader's log names them under"
            " set_aside. Change or purge them. To see which service fails on them:",
            command="nodestate operator autopilot health",
        )
    if facts.is_paused:
        yield Finding(
            check="scheduler-paused",
            severity=WARNING,
            title="The scheduler is paused",
            advice="Nothing is placed, moved or stopped. To end the pause:",
            command="nodestate operator scheduler set-config -pause-eval-broker=false",
        )


def _access(facts: Facts) -> Iterator[Finding]:
    if facts.awaits_bootstrap:
        yield Finding(
            check="open-access",
            severity=WARNING,
            title="Whoever asks first gets the management token",
            advice="ACLs are on, but nobody has taken the first token. Take it now:",
            command="nodestate acl bootstrap",
        )
    if facts.may_anybody_write:
        yield Finding(
            check="open-access",
            severity=WARNING,
            title="Requests without a token may change the cluster",
            advice="The policy anonymous allows that. Give people tokens, and then:",
            command="nodestate acl policy delete anonymous",
        )


def _backups(facts: Facts) -> Iterator[Finding]:
    saving = [one for one in facts.servers if one.gauge("backup_interval_seconds")]
    is_all_known = facts.is_member and all(one.answers for one in facts.servers)
    if not saving and is_all_known:
        yield Finding(
            check="backups-off",
            severity=NOTE,
            title="No server saves backups",
            advice="Set backup_dir and backup_public_keys on each server, and restart it."
            " To save one by hand:",
            command="nodestate operator snapshot save -keyring backup.keyring backup.snap",
        )
    unsealed = [one for one in saving if one.checkup and not one.checkup.seals_keys]
    # Unless their settings ask for no keys, such backups fail, and have that finding.
    is_failing = any(one.gauge("backup_failing") for one in saving)
    if facts.has_variables and saving and unsealed == saving and not is_failing:
        yield Finding(
            check="backups-unsealed",
            severity=NOTE,
            title="The backups lack the keys of the variables",
            advice="Keep a copy of the keyring, or put a public key into backup_public_keys:",
            command="age-keygen -o backup.key",
        )
    if facts.uses_open_key:
        yield Finding(
            check="open-root-key",
            severity=NOTE,
            title="An earlier snapshot may have a root key that is still in use, unsealed",
            advice="That file would open the variables of later backups. Rotate the key, and"
            " save the keyring again:",
            command="nodestate operator root keyring rotate -full",
        )


def _unchecked(facts: Facts) -> Iterator[Finding]:
    if facts.leader and facts.own.is_lag_unknown:
        yield Finding(
            check="unchecked",
            severity=UNKNOWN,
            title="Whether servers are behind the leader was not checked",
            advice="The leader did not answer in time. To ask it again:",
            command="nodestate operator autopilot health",
        )
    if not facts.is_permitted:
        yield Finding(
            check="token",
            severity=UNKNOWN,
            title="Releases, disks, certificates' names and open ports were not checked",
            advice="That takes a token with agent:read, which this server knows.",
            command="nodestate doctor -token SECRET",
        )
        return
    for server in facts.servers:
        if server.answers and server.checkup is None:
            yield Finding(
                check="unchecked",
                severity=UNKNOWN,
                server=server.name,
                title=f"The disk, certificates' names and ports of {server.name} were not"
                " checked",
                advice="The server did not tell them in time. On its machine:",
                command="nodestate agent -check -config FILE",
            )


# Each server


def _journal(server: ServerFacts, _: Facts) -> Iterator[Finding]:
    if server.has_lost_journal:
        title = f"The journal of {server.name} is not in its place"
        loss = server.checkup.journal_loss if server.checkup else ""
        advice = f"{advice_for_loss(loss)} First of all, save a copy elsewhere:"
        command = "nodestate operator snapshot save -keyring backup.keyring backup.snap"
        if is_access_denied(loss):
            advice = f"{ACCESS_ADVICE} On its machine, as root:"
            command = "chown -R USER DATA_DIR && chmod -R u+rwX DATA_DIR"
        elif not loss:  # the caller may not know the cause
            advice = (
                "If the server's log says 'Permission denied', only give the files back to"
                f" the server's user. {advice}"
            )
        yield Finding(
            check="journal",
            severity=CRITICAL,
            title=f"{title}: {loss}" if loss else title,
            advice=advice,
            command=command,
        )


def _disk(server: ServerFacts, _: Facts) -> Iterator[Finding]:
    checkup = server.checkup
    if checkup is not None and checkup.free_bytes is not None:
        is_full = checkup.free_bytes < checkup.free_bytes_needed
        is_short = is_full or checkup.free_bytes < checkup.free_bytes_wanted
        left = f"has only {checkup.free_bytes >> 20:,} MiB free"
    else:
        is_full, is_short = False, bool(server.gauge("history_disk_short"))
        left = "is nearly full"
    if is_short:
        yield Finding(
            check="disk",
            severity=CRITICAL if is_full else WARNING,
            title=f"The disk of {server.name} {left}",
            advice="A server stops when its journal finds no room. Free some space, but"
            " delete nothing in its data directory. On its machine:",
            command="df -h DATA_DIR",
        )


def _certificates(server: ServerFacts, facts: Facts) -> Iterator[Finding]:
    ports_by_end: dict[float, list[str]] = {}
    for port, end_s in server.certificate_ends_s.items():
        ports_by_end.setdefault(end_s, []).append(port)
    for end_s, ports in sorted(ports_by_end.items()):
        if (left_s := end_s - facts.now_s) < CERTIFICATE_S_MIN:
            what = f"The certificate of {server.name} ({', '.join(ports)})"
            yield Finding(
                check="certificate-expiry",
                severity=WARNING if left_s > 0 else CRITICAL,
                title=f"{what} {_expiry(left_s)}",
                advice="New connections fail from then on. Renew it, copy it to the server,"
                " and run 'systemctl reload nodestate' there.",
                command="nodestate cluster renew -dir FOLDER",
            )
    if server.checkup is None:
        return
    end_s = server.checkup.authority_expires_at_s
    if end_s and (left_s := end_s - facts.now_s) < AUTHORITY_S_MIN:
        yield Finding(
            check="ca-expiry",
            severity=WARNING if left_s > 0 else CRITICAL,
            title=f"The CA of {server.name} {_expiry(left_s)}",
            advice='No certificate outlasts its CA. Follow "Replace the CA" in'
            " docs/operate/security.md of nodestate's repository,"
            " which begins in an empty folder with:",
            command="nodestate tls ca create",
        )
    for warning in server.checkup.name_warnings:
        yield Finding(
            check="certificate-names",
            severity=WARNING,
            title=f"A certificate of {server.name} lacks a name",
            advice=f"{warning}. Add that flag to those that you made it with. Then copy it to"
            " the server, and run 'systemctl reload nodestate' there.",
            command=f"nodestate tls cert create -server {server.name} FLAGS",
        )


def _clock(server: ServerFacts, _: Facts) -> Iterator[Finding]:
    ahead_s = server.gauge("replication_clock_offset_seconds")
    if abs(ahead_s) > CLOCK_OFFSET_S_MAX:
        side = "ahead" if ahead_s > 0 else "behind"
        yield Finding(
            check="clock",
            severity=WARNING,
            title=f"The clock of {server.name} is {_duration(abs(ahead_s))} {side}",
            advice="The cluster goes by the majority's time, so a second wrong clock could"
            " move deadlines. On its machine:",
            command="timedatectl set-ntp true",
        )


def _clock_steps(facts: Facts) -> Iterator[Finding]:
    """Name the newest steps of the last hour that leaders have watched."""
    end_s, age_s = facts.now_s, 0.0
    told = []
    for step in reversed(facts.clock_steps[-STEPS_SHOWN_MAX:]):
        age_s += max(end_s - step.after_ns / 1e9, 0.0)
        end_s = step.before_ns / 1e9
        if age_s <= RECENT_STEP_S_MAX:
            told.append(format_step(step.length_ns))
    if told:
        yield Finding(
            check="clock-step",
            severity=NOTE,
            title=f"The cluster's time has made a step: {', after '.join(told)}",
            advice="That follows a sleep, a time without a leader, a restore or a set clock."
            " Drains and deployments have kept the time that they had left, but tokens and"
            " holds follow the clock. To see when:",
            command="nodestate history -kind setting,restore",
        )


def _root_keys(server: ServerFacts, facts: Facts) -> Iterator[Finding]:
    gauge = "keyring_missing_keys"
    if count := round(server.gauge(gauge)):
        do_all_lack = all(one.gauge(gauge) for one in facts.servers if one.answers)
        yield Finding(
            check="root-keys",
            severity=CRITICAL if do_all_lack else WARNING,
            title=f"{server.name} lacks {_counted(count, 'root key')} that variables need",
            advice="It cannot read those variables. Start a server that has the keys, or"
            " append a saved keyring, as the server's user:",
            command="cat SAVED_KEYRING >> DATA_DIR/keyring",
        )


def _backup(server: ServerFacts, _: Facts) -> Iterator[Finding]:
    age_s = server.gauge("backup_age_seconds")
    newest = f"its newest is {_duration(age_s)} old"
    if not server.gauge("backup_files"):
        newest = "it has none"
    if server.gauge("backup_failing"):
        error = server.checkup.backup_error if server.checkup else ""
        yield Finding(
            check="backup-failing",
            severity=WARNING,
            title=f"The backups of {server.name} fail, and {newest}",
            advice=f"{f'The cause: {error}. ' if error else ''}For its log, on its machine:",
            command=READ_LOG,
        )
    elif age_s > BACKUP_INTERVALS_MAX * server.gauge("backup_interval_seconds"):
        yield Finding(
            check="backup-old",
            severity=WARNING,
            title=f"{server.name} is late with its backups: {newest}",
            advice="A server saves none until it has caught up with a leader, nor while the"
            " disk of backup_dir hangs. While there is a leader, to save one by hand:",
            command="nodestate operator snapshot save -keyring backup.keyring backup.snap",
        )


def _ports(server: ServerFacts, _: Facts) -> Iterator[Finding]:
    checkup = server.checkup or Checkup()
    if checkup.advice_if_open:
        yield Finding(
            check="open-access",
            severity=WARNING,
            title=f"Everybody who reaches {server.name} may change everything",
            advice=f"In its settings, {checkup.advice_if_open}. Then, on its machine:",
            command=RESTART,
        )
    if checkup.warning_about_agents:
        yield Finding(
            check="agents-without-tls",
            severity=WARNING,
            title=f"Nomad's agents connect to {server.name} without TLS",
            advice=f"Note that {checkup.warning_about_agents}. Then, on its machine:",
            command=RESTART,
        )


def _files(server: ServerFacts, _: Facts) -> Iterator[Finding]:
    for check, gauge, what in (
        ("audit-log", "api_audit_failing", "write its audit log"),
        ("history", "history_failing", "use its history file"),
    ):
        if server.gauge(gauge):
            yield Finding(
                check=check,
                severity=WARNING,
                title=f"{server.name} cannot {what}",
                advice="Its log says why. On its machine:",
                command=READ_LOG,
            )


def _expiry(left_s: float) -> str:
    if left_s <= 0:
        return f"expired {_duration(-left_s)} ago"
    return f"expires in {_duration(left_s)}"


def _duration(seconds: float) -> str:
    if seconds >= 2 * DAY_S:
        return f"{int(seconds // DAY_S)} days"
    return format_duration(round(seconds) * NANOSECONDS)


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
