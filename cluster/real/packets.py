"""Loses, duplicates and reorders the IP packets between local servers, below real TCP.

The lab runs in a network namespace of its own, which needs no root. There, a packet from 127.0.0.M
to 127.1.0.N is routed to a TUN device that this process reads. The process writes the packet back
as one from 127.1.0.M to 127.0.0.N, and may drop, duplicate or delay it on the way. Swapping the
second bytes of the two addresses keeps every checksum valid, so nothing else in the packet has to
change.
"""

import asyncio
import fcntl
import os
import random
import shutil
import struct
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

DEVICE: Final = "lab0"
PACKET_BYTES_MAX: Final = 65_535
PACKETS_PER_TURN_MAX: Final = 256
OVERTAKEN_S: Final = 0.005
"""How long a packet is delayed so that later packets overtake it."""
_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADER: Final = 0x1001
_ROUTES: Final = (
    "link set lo up",
    f"link set {DEVICE} up",
    "route add local 127.0.0.0/16 dev lo table local src 127.0.0.1",
    "route del local 127.0.0.0/8 dev lo table local",
    f"route add 127.1.0.0/16 dev {DEVICE} src 127.0.0.1",
)
_SOURCE: Final = slice(12, 16)
_TARGET: Final = slice(16, 20)


class Loss(NamedTuple):
    """The fractions of packets that are lost, duplicated, and delayed to arrive out of order."""

    lost: float = 0.0
    doubled: float = 0.0
    overtaken: float = 0.0


class Packets:
    """A forwarder that reads packets from the TUN device, applies faults, and writes them back."""

    def __init__(self, seed: int) -> None:
        self.affected_count = 0
        self._draw = random.Random(f"{seed}/packets")  # noqa: S311  no secrets
        self._losses: dict[tuple[str, str], Loss] = {}
        self._device = _open_device()

    def start(self) -> None:
        """Start forwarding packets, on the running loop."""
        asyncio.get_running_loop().add_reader(self._device, self._read)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._device)
        os.close(self._device)

    @staticmethod
    def beyond(host: str) -> str:
        """Return the alias of a loopback address that is routed through the device."""
        return host.replace("127.0.", "127.1.", 1)

    def harm(self, sender: str, receiver: str, loss: Loss) -> None:
        """Apply `loss` to packets from one address to another."""
        self._losses[sender, receiver] = loss

    def heal(self) -> None:
        self._losses.clear()

    def _read(self) -> None:
        # Read in batches: at one packet per turn of a busy loop, they would queue for
        # seconds.
        with suppress(BlockingIOError):
            for _ in range(PACKETS_PER_TURN_MAX):
                self._pass_on(bytearray(os.read(self._device, PACKET_BYTES_MAX)))

    def _pass_on(self, packet: bytearray) -> None:
        if packet[0] >> 4 != 4:
            return
        sender = ".".join(map(str, packet[_SOURCE]))
        # The receiver changes from 127.1.0.N to 127.0.0.N, and the sender the other way round.
        packet[13], packet[17] = 1, 0
        receiver = ".".join(map(str, packet[_TARGET]))
        loss = self._losses.get((sender, receiver))
        if loss is None:
            os.write(self._device, packet)
            return
        self._harm(bytes(packet), loss)

    def _harm(self, packet: bytes, loss: Loss) -> None:
        chance = self._draw.random()
        if chance < loss.lost:
            self.affected_count += 1
            return
        chance -= loss.lost
        if chance < loss.overtaken:
            self.affected_count += 1
            loop = asyncio.get_running_loop()
            loop.call_later(OVERTAKEN_S, os.write, self._device, packet)
            return
        os.write(self._device, packet)
        if chance - loss.overtaken < loss.doubled:
            self.affected_count += 1
            os.write(self._device, packet)


def _open_device() -> int:
    """Create the TUN device, and route 127.1.0.0/16 through it."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK)
    name = struct.pack("16sH22x", DEVICE.encode(), _TUN_WITHOUT_HEADER)
    fcntl.ioctl(device, _TUNSETIFF, name)
    for interface in ("all", DEVICE):
        settings = Path("/proc/sys/net/ipv4/conf") / interface
        (settings / "rp_filter").write_text("0")
        (settings / "route_localnet").write_text("1")
    program = shutil.which("ip")
    assert program is not None, "doctor has looked for it"
    for arguments in _ROUTES:
        subprocess.run([program, *arguments.split()], check=True)
    return device
