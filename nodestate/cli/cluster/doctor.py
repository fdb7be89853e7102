"""`doctor`: ask the servers for their diagnosis of the cluster, and print the findings.

The command adds findings that only a client can make, such as an address that does not answer.
"""

import asyncio
import difflib
import shlex
import textwrap
from itertools import groupby
from typing import Final

from msgspec.structs import replace

from nodestate.cli.flags import repeated
from nodestate.cli.hints import NO_ANSWER, NO_SERVER, advice
from nodestate.cli.session import Session, command
from nodestate.client.servers import may_name_several
from nodestate.errors import NodestateError, ResponseError, UnreachableError
from nodestate.local.cluster import LocalCluster, find_running, hosts_in
from nodestate.wire.doctor import (
    CHECKS,
    CRITICAL,
    HEAL_ADVICE,
    NOTE,
    SEVERITIES,
    UNKNOWN,
    WARNING,
    Diagnosis,
    Finding,
)

ANSWER_S_MAX: Final = 8.0
"""How long a server gets to answer.

This is twice as long as a server may wait for its peers, and less than the 10 s that monitoring
systems usually allow.
"""
EXIT_CODES: Final = {NOTE: 0, WARNING: 1, CRITICAL: 2, UNKNOWN: 3}
"""The exit code for each severity, by the convention of Nagios plugins."""
LINE_WIDTH: Final = 80
INDENT: Final = "  "
_OF_SYSTEMD: Final = ("systemctl", "journalctl")


@command(
    "doctor",
    "-ignore backups-off",
    does="read",
    asks="server",
    json=True,
    flags=[
        repeated("ignore", "leave out the findings of this check; may be given again")
    ],
    error_code=EXIT_CODES[UNKNOWN],
)
async def _doctor(session: Session) -> int:
    """Diagnose the cluster, and suggest a fix for each problem."""
    for name in session.args.ignore:
        if name not in CHECKS:
            similar = difflib.get_close_matches(name, CHECKS, n=1)
            meant = f'; did you mean "{similar[0]}"?' if similar else ""
            raise session.refuse(f'-ignore: no check is called "{name}"{meant}')
    addresses = session.client().addresses
    answers = await asyncio.gather(*(_ask(session, one) for one in addresses))
    diagnosis = _combined(dict(zip(addresses, answers, strict=True)))
    findings = [
        one
        for one in diagnosis.findings
        # If no server has answered, `-ignore` does not apply: a monitor must not be told "OK" about
        # a cluster that was never examined.
        if one.check not in session.args.ignore or not diagnosis.server
    ]
    if any(one.command.startswith(_OF_SYSTEMD) for one in findings) and (
        local := find_running(hosts_in(",".join(addresses)), session.console.output)
    ):
        findings = [_without_systemd(one, local, diagnosis.leader) for one in findings]
    findings.sort(key=_rank)
    diagnosis = replace(diagnosis, findings=tuple(findings))
    if not session.wrote_json(diagnosis):
        session.console.output(_report(diagnosis))
    return EXIT_CODES[_severity(findings[0])] if findings else 0


async def _ask(session: Session, address: str) -> Diagnosis | NodestateError:
    try:
        async with (
            session.with_args(address=address).client() as client,
            asyncio.timeout(ANSWER_S_MAX),
        ):
            return await client.status.doctor()
    except TimeoutError:
        text = f"no answer within {ANSWER_S_MAX:g} s"
        if may_name_several(address):
            text += "; a slow name server can cause that too"
        return UnreachableError(text)
    except NodestateError as error:
        return error


def _combined(answers: dict[str, Diagnosis | NodestateError]) -> Diagnosis:
    """Merge the answers of all addresses into one diagnosis.

    The result has one server's findings, a finding for each address that failed, and the findings
    of other servers that say they are outside the cluster.

    A server that has a leader is preferred, because a partitioned server sees all its peers as
    unreachable. A removed or empty server comes last, because it may not know the members.
    """
    told = [one for one in answers.values() if isinstance(one, Diagnosis)]
    chosen = min(
        told,
        key=lambda one: (
            not one.leader,
            one.leader != one.server,
            bool(_as_stranger(one)),
        ),
        default=Diagnosis(summary="No server has told how the cluster is."),
    )
    severity = WARNING if told else CRITICAL
    failures = [
        _about_address(address, answer, severity)
        for address, answer in answers.items()
        if isinstance(answer, NodestateError)
    ]
    # Members know nothing of a server outside the cluster, so keep what it says about itself.
    strangers = [
        finding for one in told if one is not chosen for finding in _as_stranger(one)
    ]
    return replace(chosen, findings=(*chosen.findings, *strangers, *failures))


def _as_stranger(diagnosis: Diagnosis) -> list[Finding]:
    """Return the findings in which the asked server says that it is not part of the cluster."""
    return [
        one
        for one in diagnosis.findings
        if one.check in {"no-member", "no-leader"} and one.server
    ]


def _about_address(address: str, error: NodestateError, severity: str) -> Finding:
    """Turn the error from asking an address into a finding.

    `severity` is used only if nothing answers at the address.
    """
    if "certificate has expired" in str(error):
        return Finding(
            check="certificate-expiry",
            severity=CRITICAL,
            title=f"A certificate has expired, so {address} cannot be asked",
            advice=f"{error}. Check this machine's date. Then renew the certificate, copy"
            " it to the server, and run 'systemctl reload nodestate' there.",
            command="nodestate cluster renew -dir FOLDER",
        )
    hint = advice(error, "doctor")
    if isinstance(error, UnreachableError) and hint in {NO_SERVER, NO_ANSWER}:
        return Finding(
            check="address",
            severity=severity,
            title=f"Nothing answers at {address}",
            advice=f"The error: {error}. Check -address or NODESTATE_ADDR, and the"
            " network. To see whether the server runs, on its machine:",
            command="systemctl status nodestate",
        )
    if isinstance(error, ResponseError) and error.status == 404:
        return Finding(
            check="address",
            severity=UNKNOWN,
            title=f"{address} does not know doctor",
            advice="It is no server of nodestate, or one that needs an upgrade. If it is"
            " Nomad's, try:",
            command="nodestate operator autopilot health",
        )
    # The cause may well be this command's own flags, so the cluster's health is unknown.
    return Finding(
        check="address",
        severity=UNKNOWN,
        title=f"{address} cannot be asked",
        advice=f"The error: {error}. {f'Hint: {hint}.' if hint else ''}".rstrip(),
    )


def _without_systemd(finding: Finding, cluster: LocalCluster, leader: str) -> Finding:
    """Replace a finding's systemd command with one that suits a cluster of `nodestate up`.

    The servers cannot do this in two cases. A finding about an address that does not answer comes
    from no server. And the servers' endpoint is open, so it does not reveal the paths of log files.
    """
    by_name = {one.name: one for one in cluster.servers}
    server = by_name.get(finding.server or leader, cluster.servers[0])
    if finding.check == "address" and finding.command.startswith(_OF_SYSTEMD):
        return replace(
            finding,
            advice=HEAL_ADVICE,
            command=f"nodestate local heal -address={server.url}",
        )
    if finding.command.startswith("journalctl"):
        server = by_name.get(leader, server) if finding.check == "no-vote" else server
        return replace(
            finding, command=f"tail -n 50 {shlex.quote(str(server.log_path))}"
        )
    return finding


def _severity(finding: Finding) -> str:
    """Return the finding's severity, or `UNKNOWN` for a severity that a later release has added."""
    return finding.severity if finding.severity in SEVERITIES else UNKNOWN


def _rank(finding: Finding) -> int:
    return SEVERITIES.index(_severity(finding))


def _report(diagnosis: Diagnosis) -> str:
    """Return the report as text. Its first line is the verdict, which a monitoring system shows."""
    alarms = [one for one in diagnosis.findings if one.severity != NOTE]
    lines = [f"OK: {diagnosis.summary}"]
    if alarms:
        more = f" (and {len(alarms) - 1} more)" if alarms[1:] else ""
        first = f"{_severity(alarms[0]).upper()}: {alarms[0].title}{more}"
        lines = [first, diagnosis.summary]
    for (text, mend), alike in groupby(
        diagnosis.findings, lambda one: (one.advice, one.command)
    ):
        lines += ["", *(f"{one.severity} [{one.check}] {one.title}" for one in alike)]
        lines += textwrap.wrap(
            text,
            LINE_WIDTH,
            initial_indent=INDENT,
            subsequent_indent=INDENT,
            break_long_words=False,
            break_on_hyphens=False,
        )
        lines += [f"{INDENT * 2}{mend}"] if mend else []
    return "\n".join(lines)
