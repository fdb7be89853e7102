"""A network of packets between servers on one machine, with TCP's own answer to its faults.

In a network namespace of its own, which needs no root, what is sent to 127.1.0.N leaves by
a device that this process reads. It comes back as if from there to 127.0.0.N, unless it is
lost, sent twice, or overtaken by the next ones. Swapping the two halves of the addresses
leaves every checksum as it was, so a packet is otherwise not touched.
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
"""How much later a packet arrives that others overtake."""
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
    """What part of the packets between two addresses suffers what."""

    lost: float = 0.0
    doubled: float = 0.0
    overtaken: float = 0.0


class Packets:
    """The device, and what happens to what goes through it."""

    def __init__(self, seed: int) -> None:
        self.affected_count = 0
        self._draw = random.Random(f"{seed}/packets")  # noqa: S311  no secrets
        self._losses: dict[tuple[str, str], Loss] = {}
        self._device = _open_device()

    def start(self) -> None:
        """Begin to pass packets on, on the running loop."""
        asyncio.get_running_loop().add_reader(self._device, self._read)

    def close(self) -> None:
        """Take the network away."""
        asyncio.get_running_loop().remove_reader(self._device)
        os.close(self._device)

    @staticmethod
    def beyond(host: str) -> str:
        """Return the address at which an address of this machine is reached as a far one."""
        return host.replace("127.0.", "127.1.", 1)

    def harm(self, sender: str, receiver: str, loss: Loss) -> None:
        """Let packets from one address to another suffer from now on."""
        self._losses[sender, receiver] = loss

    def heal(self) -> None:
        """Let all packets through again."""
        self._losses.clear()

    def _read(self) -> None:
        # With one packet for each turn of a busy loop, they would queue up for seconds.
        with suppress(BlockingIOError):
            for _ in range(PACKETS_PER_TURN_MAX):
                self._pass_on(bytearray(os.read(self._device, PACKET_BYTES_MAX)))

    def _pass_on(self, packet: bytearray) -> None:
        if packet[0] >> 4 != 4:
            return
        sender = ".".join(map(str, packet[_SOURCE]))
        # Out to 127.1.0.N, back in to 127.0.0.N; and the other way round for the sender.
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
    """Make the device, and lead half of the loopback addresses through it."""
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
