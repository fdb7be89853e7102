"""Realistic node registrations, derived from a node's number."""

import hashlib
import uuid
from collections.abc import Sequence
from typing import Any, Final

from nodestate.agents.identities import FIRST_ADDRESS, NODES_MAX

UPDATED_AT: Final = "2026-01-15T08:30:12.482913Z"

_DRIVERS: Final = {
    "docker": {
        "driver.docker": "true",
        "driver.docker.version": "20.10.24",
        "driver.docker.runtimes": "runc",
        "driver.docker.bridge_ip": "198.19.255.1",
    },
    "exec": {"driver.exec": "true"},
    "raw_exec": None,
}


def node_id(number: int) -> str:
    """Return the id of the node with this number; ids are spread as evenly as random UUIDs."""
    return _uuid(f"node {number}")


def secret_id(number: int) -> str:
    return _uuid(f"secret {number}")


def _uuid(text: str) -> str:
    return str(uuid.UUID(bytes=hashlib.sha256(text.encode()).digest()[:16], version=4))


def make_node(number: int) -> dict[str, Any]:
    """Return a node's registration; the node is about 2 KB in full, and 0.9 KB in the node list."""
    address = str(FIRST_ADDRESS + number % NODES_MAX)
    return {
        "ID": node_id(number),
        "SecretID": secret_id(number),
        "Name": f"worker-{number:05d}.rack{number % 40:02d}.example.net",
        "Datacenter": f"dc{number % 3 + 1}",
        "NodeClass": ("general", "memory", "storage")[number % 3],
        "HTTPAddr": f"{address}:4646",
        "Status": "ready",
        "Attributes": _attributes(address),
        "Meta": {"rack": f"r{number % 40:02d}", "owner": "platform"},
        "Drivers": {
            name: {
                "Attributes": attributes,
                "Detected": attributes is not None,
                "Healthy": attributes is not None,
                "HealthDescription": "Healthy" if attributes else "disabled",
                "UpdateTime": UPDATED_AT,
            }
            for name, attributes in _DRIVERS.items()
        },
        "NodeResources": {
            "Cpu": {"CpuShares": 38_400},
            "Memory": {"MemoryMB": 64_318},
            "Disk": {"DiskMB": 452_123},
            "Networks": [
                {
                    "Device": "eth0",
                    "CIDR": f"{address}/32",
                    "IP": address,
                    "MBits": 1000,
                }
            ],
        },
        "ReservedResources": {
            "Cpu": {"CpuShares": 500},
            "Memory": {"MemoryMB": 512},
            "Disk": {"DiskMB": 10_000},
            "Networks": {"ReservedHostPorts": "22"},
        },
    }


def _attributes(address: str) -> dict[str, str]:
    return {
        "cpu.arch": "amd64",
        "cpu.numcores": "16",
        "cpu.totalcompute": "38400",
        "kernel.name": "linux",
        "kernel.version": "6.1.0-18-amd64",
        "memory.totalbytes": "67442450432",
        "nomad.version": "0.10.9",
        "os.name": "debian",
        "os.version": "12.5",
        "unique.network.ip-address": address,
    }


def make_fleet(numbers: Sequence[int]) -> list[dict[str, Any]]:
    return [make_node(number) for number in numbers]
