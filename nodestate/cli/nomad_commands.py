"""Nomad's commands that have another name here, and those that nodestate lacks."""

from collections.abc import Sequence
from typing import Final

SHORT_FORMS: Final = {
    "run": "job run",
    "plan": "job plan",
    "stop": "job stop",
    "init": "job init",
    "validate": "job validate",
    "inspect": "job inspect",
    "logs": "alloc logs",
    "exec": "alloc exec",
    "fs": "alloc fs",
}
"""The aliases that the help lists, each with the command that it stands for."""

ALIASES: Final = {
    **SHORT_FORMS,
    "agent-info": "server info",
    "alloc-status": "alloc status",
    "eval-status": "eval status",
    "node-drain": "node drain",
    "node-status": "node status",
    "server-members": "server members",
    "node list": "node status",
    "job list": "job status",
    "alloc list": "alloc status",
}
"""All aliases, each with the command that it stands for."""

_ENTERPRISE: Final = "it belongs to Nomad Enterprise"
_NO_LOGIN: Final = (
    "there are no auth methods; 'nodestate acl token create' makes a token"
)
_NO_CSI: Final = "CSI is not supported; a job can mount the host volumes of a node"
_NO_GOSSIP: Final = "servers do not gossip; TLS protects what they send each other"
_ADD_PEER: Final = "servers do not gossip; 'nodestate operator raft add-peer' adds one"
_REMOVE_PEER: Final = (
    "servers do not gossip; 'nodestate operator raft remove-peer' removes one"
)
_AGENT_SERVERS: Final = "an agent takes its servers from its own flags or settings"
_NO_ARCHIVE: Final = (
    "'nodestate doctor', 'monitor' and 'operator metrics' show what its archive holds"
)
_JOURNAL: Final = (
    "the log has a format of its own; 'nodestate operator journal' reads it"
)
_OPENSSL: Final = "'openssl x509 -noout -text -in FILE' shows a certificate"

ABSENT: Final = {
    "acl auth-method": _NO_LOGIN,
    "acl binding-rule": _NO_LOGIN,
    "check": "'nodestate doctor' has exit codes for monitoring",
    "client-config": _AGENT_SERVERS,
    "config": "'nodestate agent -check -config FILE' checks a server's settings",
    "debug": _NO_ARCHIVE,
    "deployment unblock": "only jobs in several regions block, and those are not supported",
    "fmt": "it has no formatter; 'nomad fmt' needs no server, and works on the same files",
    "license": _ENTERPRISE,
    "login": _NO_LOGIN,
    "node config": _AGENT_SERVERS,
    "node pool init": (
        'the file is node_pool "NAME" { description = "TEXT" }, '
        "for 'nodestate node pool apply'"
    ),
    "operator client-state": "it reads the files of Nomad's agent; use 'nomad' for that",
    "operator debug": _NO_ARCHIVE,
    "operator gossip": _NO_GOSSIP,
    "operator raft info": _JOURNAL,
    "operator raft logs": _JOURNAL,
    "operator raft state": "'nodestate operator snapshot state' shows a snapshot's state",
    "plugin": _NO_CSI,
    "quota": _ENTERPRISE,
    "recommendation": _ENTERPRISE,
    "sentinel": _ENTERPRISE,
    "server force-leave": _REMOVE_PEER,
    "server join": _ADD_PEER,
    "server-force-leave": _REMOVE_PEER,
    "server-join": _ADD_PEER,
    "tls ca info": _OPENSSL,
    "tls cert info": _OPENSSL,
    "var init": "'nodestate var get -out hcl PATH' writes a file that 'var put' reads",
    "volume": _NO_CSI,
}
"""Nomad's commands that nodestate lacks, by their first words. Each value says why the command is
missing, or what to use instead."""


def spelled_out(arguments: Sequence[str]) -> Sequence[str]:
    """Replace an alias at the start of the arguments."""
    for alias, meant in ALIASES.items():
        if _begins_with(arguments, alias):
            return [*meant.split(), *arguments[len(alias.split()) :]]
    return arguments


def why_absent(words: Sequence[str]) -> str:
    """Return the error message if `words` name a Nomad command that nodestate lacks; else ""."""
    for name, reason in ABSENT.items():
        if _begins_with(words, name):
            return f"nodestate has no '{name}': {reason}"
    return ""


def _begins_with(words: Sequence[str], name: str) -> bool:
    parts = name.split()
    return list(words[: len(parts)]) == parts
