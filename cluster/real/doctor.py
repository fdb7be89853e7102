"""Finds out which faults this machine allows, by trying the tools that they need.

Each fault belongs to a rung, which is a level of requirements: Python alone, strace, or user
namespaces. `scripts/lab doctor` prints the findings and the faults that are skipped. The servers
never count as having survived a skipped fault.
"""

import argparse
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from typing import Final

import msgspec

from cluster.commands.vocabulary import describe_faults, describe_operations
from cluster.faults.catalogue import CATALOGUE, RUNGS
from cluster.stage import Engine

TRIAL_S: Final = 10.0
INSIDE_VARIABLE: Final = "LAB_NETWORK"
NAMESPACES: Final = ("unshare", "--user", "--map-root-user", "--net", "--mount")
"""The command prefix that gives a program its own network, with root's rights in it."""
BOOT_CLOCK: Final = ("unshare", "--user", "--map-root-user", "--time", "--monotonic")
"""The command prefix that shifts the monotonic clock; its next argument is the shift in seconds."""
_OWN_NETWORK: Final = (
    "ip link set lo up && ip tuntap add dev trial mode tun && "
    "test -w /proc/sys/net/ipv4/conf/trial/route_localnet"
)


class Finding(msgspec.Struct, frozen=True):
    """The result of trying one capability; `problem` says why it is missing, or else is ""."""

    rung: int
    what: str
    problem: str


class Health(msgspec.Struct, frozen=True):
    """The findings about this machine, which decide the faults that can be injected here."""

    findings: tuple[Finding, ...]

    def reason_against(self, rung: int) -> str:
        """Return why this machine cannot inject the faults of requirement level `rung`, or ""."""
        problems = (
            f"{one.what}: {one.problem}"
            for one in self.findings
            if one.rung == rung and one.problem
        )
        return "; ".join(problems)

    def skipped(self) -> dict[str, str]:
        """Return the faults that cannot be injected into real servers here, each with a reason."""
        reasons = {}
        for fault in CATALOGUE.values():
            if Engine.REAL not in fault.engines():
                reasons[fault.name] = fault.absent
            elif self.reason_against(fault.rung):
                reasons[fault.name] = self.reason_against(fault.rung)
        return reasons


def examine() -> Health:
    """Try every capability; this takes well under a second."""
    system = "" if sys.platform == "linux" else f"faults need Linux, not {sys.platform}"
    network = _try(*NAMESPACES, "sh", "-c", _OWN_NETWORK)
    clock = _try(*BOOT_CLOCK, "1000", "true")
    findings = (
        Finding(0, "Python", system),
        Finding(1, "strace", _try("strace", "-e", "trace=none", "true")),
        Finding(2, "a network of its own, without root", network),
        Finding(2, "a boot clock of its own, without root", clock),
    )
    return Health(findings)


def enter_own_network() -> None:
    """Re-execute this command in a network namespace; returns only inside it."""
    # The marker holds our pid, which survives exec. A child process inherits the variable but has
    # another pid, so the marker does not apply to the child.
    if os.environ.get(INSIDE_VARIABLE) != str(os.getpid()):
        os.environ[INSIDE_VARIABLE] = str(os.getpid())
        command = [*NAMESPACES, sys.executable, "-m", "cluster", *sys.argv[1:]]
        os.execvp(command[0], command)  # noqa: S606  no shell is wanted


def _try(program: str, *arguments: str) -> str:
    """Run a harmless command, and return its error message, "" if it works."""
    if shutil.which(program) is None:
        return f"{program} is not installed"
    try:
        run = subprocess.run(
            [program, *arguments],
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=TRIAL_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"no answer within {TRIAL_S:g} s"
    if run.returncode == 0:
        return ""
    lines = run.stderr.strip().splitlines()
    return lines[-1] if lines else f"ended with {run.returncode}"


def to_text(health: Health) -> str:
    """Return all faults, the findings, and the skipped faults as text."""
    return "\n".join(_lines(health))


def _lines(health: Health) -> Iterator[str]:
    yield from describe_faults()
    for rung, needs in enumerate(RUNGS):
        findings = [one for one in health.findings if one.rung == rung]
        if not findings:
            continue
        names = [
            fault.name
            for fault in CATALOGUE.values()
            if fault.number and fault.rung == rung and Engine.REAL in fault.engines()
        ]
        yield f"rung {rung}: {needs}"
        for finding in findings:
            yield f"  {'NO ' if finding.problem else 'yes'}  {finding.what}" + (
                f": {finding.problem}" if finding.problem else ""
            )
        yield f"       for {', '.join(names)}"
    skipped = health.skipped()
    yield "skipped on real servers, and never counted as withstood:"
    width = max(map(len, skipped))
    for name, reason in skipped.items():
        yield f"  {name:{width}}  {reason}"


def add_doctor_arguments(doctor: argparse.ArgumentParser) -> None:
    meaning = "list the operations of clients, agents and operators instead"
    doctor.add_argument("--operations", action="store_true", help=meaning)


def run_doctor(options: argparse.Namespace) -> int:
    """Print which faults this machine allows; return 0 if it can run real servers under faults."""
    if options.operations:
        print("\n".join(describe_operations()))
        return 0
    health = examine()
    print(to_text(health))
    return 1 if health.reason_against(0) else 0
