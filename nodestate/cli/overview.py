"""Builds the lists of commands that `-help` prints.

The top-level help lists the nouns (the first words of commands), grouped by what they are used for.
The help of one noun lists its commands under headings. A noun or command without an entry here is
still listed, at the end.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from nodestate.cli.catalog import all_commands
from nodestate.cli.nomad_commands import SHORT_FORMS

USES: Final[Mapping[str, Mapping[str, str]]] = {
    "Your machines": {
        "node": "List, register, probe and drain machines",
        "history": "Show who changed what, when and why",
        "diff": "Compare the cluster's state at two times",
        "ui": "Open the web page",
    },
    "Local cluster": {
        "up": "Start a cluster on this machine: begin here",
        "local": "Break or heal the local cluster, or show its log",
    },
    "Finding bugs": {
        "test": "Find your tool's bugs by running it under faults",
        "simulate-agents": "Add many simulated nodes to a cluster",
    },
    "Jobs": {
        "job": "Run, update and stop jobs",
        "alloc": "Inspect allocations: a job's tasks on one node",
        "deployment": "Follow and control rolling updates",
        "eval": "Inspect evaluations: the scheduler's decisions",
        "service": "Find the services that jobs have registered",
        "scaling": "Show the scaling policies of jobs",
        "status": "List jobs, or look up any id",
    },
    "Servers": {
        "doctor": "Diagnose the cluster, and suggest fixes",
        "cluster": "Write the settings for a production cluster",
        "agent": "Run one server",
        "server": "List the servers, or install one under systemd",
        "monitor": "Follow a server's log",
        "operator": "Back up, restore, and manage Raft peers and keys",
        "system": "Run garbage collection",
    },
    "Security": {
        "acl": "Manage tokens, policies and roles",
        "var": "Store encrypted variables, and take locks",
        "namespace": "Keep the jobs and variables of teams apart",
        "tls": "Create certificates and cluster keys",
    },
    "This program": {
        "completion": "Set up tab completion for a shell",
        "version": "Show the version",
    },
}
GROUPS: Final[Mapping[str, Mapping[str, str]]] = {
    "node": {
        "List and monitor machines": "status register probe watch outages history",
        "Maintenance": "drain eligibility roll purge give-up",
        "Metadata": "meta",
        "Run tasks on this machine": "agent install uninstall stop-tasks",
        "Holds, which keep nodes ineligible": "hold",
        "Health conditions": "condition",
        "Rules, which put holds on unhealthy nodes": "rule",
        "Node pools": "pool",
        "Join tokens": "join-token",
        "For scripts and services": "heartbeat evaluate route-dns",
    },
    "local": {
        "The cluster of 'nodestate up'": "status log down",
        "Break servers": "storm kill pause skew-clock",
        "Break the links between servers": "partition slow-link isolate",
        "Break disks": "slow-disk fill-disk fail-disk wipe",
        "Break nodes": "silence",
        "Repair the cluster": "heal restart resume revive",
    },
    "job": {
        "Run jobs": "run status wait stop start restart scale",
        "Job files": "init validate plan inspect",
        "Versions and updates": "history deployments promote revert",
        "Run on demand": "dispatch periodic action",
        "Details and cleanup": "allocs scaling-events eval erase",
    },
    "alloc": {
        "Inspect allocations": "status logs fs checks history",
        "Control allocations": "exec restart signal stop start",
    },
    "deployment": {
        "Inspect deployments": "list status",
        "Control deployments": "promote pause resume fail",
    },
    "var": {"Variables": "get put list purge", "Locks": "lock unlock"},
    "acl": {"Tokens": "bootstrap token", "Policies": "policy", "Roles": "role"},
    "operator": {
        "Backups": "snapshot",
        "Raft peers": "raft",
        "Autopilot and scheduler": "autopilot scheduler",
        "Encryption keys": "root",
        "Migration": "import hand-back",
        "Debugging": "api metrics journal",
    },
}
"""The headings in the help of each noun with many commands. Each heading has the second words of
the commands that are listed under it."""
NOUN_WIDTH: Final = 10
"""The width of the column of nouns. A longer noun shifts only its own line, since the other lines
need the room for their descriptions."""


def list_nouns() -> str:
    """Return the list of all nouns, one per line; headings are in the left margin to save lines."""
    described = {noun for nouns in USES.values() for noun in nouns}
    others = {
        noun: command.summary
        for name, command in all_commands().items()
        if (noun := name.split()[0]) not in described
    }
    margin = max(map(len, USES))
    lines = []
    for use, nouns in {**USES, "Other": others}.items():
        for place, (noun, purpose) in enumerate(nouns.items()):
            heading = "" if place else use
            lines.append(f"{heading:{margin}}  {noun:{NOUN_WIDTH}}  {purpose}")
    return "\n".join([*lines, f"Short forms: {', '.join(SHORT_FORMS)}."])


def list_commands(names: Sequence[str]) -> str:
    """Return the summaries of these commands, which all have the same noun."""
    noun = names[0].split()[0]
    groups = {
        heading: [
            name for verb in verbs.split() for name in names if name.split()[1] == verb
        ]
        for heading, verbs in GROUPS.get(noun, {}).items()
    }
    grouped = {name for group in groups.values() for name in group}
    others = [name for name in names if name not in grouped]
    groups["Other" if grouped else "Commands"] = others
    commands = all_commands(noun)
    sections = []
    for heading, group in groups.items():
        if group:
            width = max(map(len, group))
            lines = [f"  {name:{width}}  {commands[name].summary}" for name in group]
            sections.append("\n".join([f"{heading}:", *lines]))
    return "\n\n".join(sections)
