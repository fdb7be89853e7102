"""A cluster on this machine whose every surface the lab can reach.

Each server has an address that others know, where a relay stands, and one at which it
listens; a file of orders for its disk and clock; and a directory that can be damaged while
it is down. `Site` starts and stops them. What is done to them is decided in `faults`.
"""

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from cluster.inside.network import LISTEN_VARIABLE
from cluster.inside.orders import ORDERS_VARIABLE, DiskOrder, OrderFile, Orders
from cluster.inside.power_loss import archive_of
from cluster.real.packets import Packets
from nodestate.processes import (
    ServerFiles,
    ServerProcess,
    Setting,
    lay_out,
    stop_all,
    take_free_ports,
)
from nodestate.testing.relay import Links, Relay

CHECKOUT: Final = Path(__file__).parent.parent.parent
LOGS_NAME: Final = "logs"
LOOPBACK: Final = "127.0.0.1"


class Member:
    """One server with all that surrounds it."""

    def __init__(self, files: ServerFiles, number: int, directory: Path) -> None:
        peer_port, http_port = take_free_ports(2)
        self.name = files.name
        self.number = number
        self.files = files
        self.process = ServerProcess(files)
        self.peer_port = peer_port
        self.direct_http = f"{LOOPBACK}:{http_port}"
        """Where the lab itself asks, past all relays."""
        self.excuses: set[str] = set()
        """For what it may be down: one that ends by itself without any is remarkable."""
        self.prefix: tuple[str, ...] = ()
        """What its command is run by, if anything."""
        self.shadow = directory / f"{files.name}.shadow"
        self._directory = directory
        self._order_file = OrderFile(directory / f"{files.name}.orders")
        self._orders = Orders()
        self.life = 1
        """Which data directory it has; a new one knows nothing of those before."""

    @property
    def url(self) -> str:
        """Return its HTTP API, past all relays."""
        return f"http://{self.direct_http}"

    def start(self) -> None:
        """Start it, in surroundings that obey the lab."""
        python, *_, flag, config = self.files.command
        self.process.start(
            {
                "PYTHONPATH": str(CHECKOUT),
                "NODESTATE_HTTP": self.direct_http,
                LISTEN_VARIABLE: f"{self.host}:{self.peer_port}",
                ORDERS_VARIABLE: str(self._directory / f"{self.name}.orders"),
            },
            command=(
                *self.prefix,
                python,
                *("-m", "cluster.inside", "agent", flag, config),
            ),
        )

    @property
    def host(self) -> str:
        """Return the address that it listens at for its peers, no other server's."""
        return f"127.0.0.{self.number + 1}"

    def kill(self) -> None:
        """End it as a power cut would, seen from the process."""
        self.process.kill()

    # Surroundings

    @property
    def orders(self) -> Orders:
        """Return what its surroundings are told to do."""
        return self._orders

    def order(self, orders: Orders) -> None:
        """Tell its surroundings what to do from now on."""
        self._orders = orders
        self._order_file.write(orders)

    def add_disk_orders(self, *orders: DiskOrder) -> None:
        """Have more things happen to its disk."""
        self.order(
            msgspec.structs.replace(self._orders, disk=(*self._orders.disk, *orders))
        )

    def drop_disk_orders(self, *order_ids: str) -> None:
        """Let its disk be as it was before these orders."""
        kept = tuple(one for one in self._orders.disk if one.order_id not in order_ids)
        self.order(msgspec.structs.replace(self._orders, disk=kept))

    def effect_count(self, order_id: str) -> int:
        """Return how often an order has had an effect."""
        return self._order_file.effect_count(order_id)

    # Its log, for the judge

    def keep_log(self) -> None:
        """Put the log aside as it is now: what is done to the disk next may destroy it."""
        log = self._directory / LOGS_NAME / f"{self.name}-{self.life}"
        log.mkdir(parents=True, exist_ok=True)
        for directory in (archive_of(self.shadow), self.files.data_dir):
            for file in directory.glob("journal-*.log"):
                shutil.copyfile(file, log / file.name)

    def forget_everything(self) -> None:
        """Empty its directory: it comes back as a server that never was."""
        for directory in (self.files.data_dir, self.shadow, archive_of(self.shadow)):
            shutil.rmtree(directory, ignore_errors=True)
        self.life += 1


class Site:
    """All servers, and the links between them and from clients to them."""

    def __init__(
        self,
        directory: Path,
        *,
        count: int,
        settings: Mapping[str, Setting],
        seed: int = 0,
        packets: Packets | None = None,
    ) -> None:
        """With `packets`, what servers send each other goes through a network of packets."""
        self.directory = directory
        self.links = Links(seed)
        self.packets = packets
        self.members = [
            Member(files, number, directory)
            for number, files in enumerate(
                lay_out(directory, count=count, settings=settings), 1
            )
        ]
        self._by_name = {member.name: member for member in self.members}
        self._relays = [
            relay for member in self.members for relay in self._relays_of(member)
        ]

    def member(self, name: str) -> Member:
        """Return a server by its name."""
        return self._by_name[name]

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of all servers."""
        return tuple(self._by_name)

    @property
    def files(self) -> Sequence[ServerFiles]:
        """Return how clients know the servers: by the addresses of the relays."""
        return [member.files for member in self.members]

    async def start(self) -> None:
        """Start relays and servers; they may not serve yet."""
        for relay in self._relays:
            await relay.start()
        for member in self.members:
            member.start()

    def heal_links(self) -> None:
        """Let everything through again."""
        self.links.heal()
        if self.packets is not None:
            self.packets.heal()

    def start_all(self) -> Sequence[str]:
        """Start who is down, and return their names."""
        down = [member for member in self.members if not member.process.is_running]
        for member in down:
            member.start()
        return [member.name for member in down]

    def heal(self) -> None:
        """Take back whatever is done to links and surroundings, and start who is down."""
        self.heal_links()
        for member in self.members:
            member.prefix = ()
            member.order(Orders())
            if member.process.is_running:
                member.process.thaw()
        self.start_all()

    async def stop(self) -> None:
        """Leave nothing running."""
        self.links.heal()
        for member in self.members:
            member.order(Orders())
            if member.process.is_running:
                member.process.thaw()
        stop_all([member.process for member in self.members])
        for relay in self._relays:
            await relay.close()

    def logs(self) -> Sequence[Path]:
        """Return directories with all that the stopped servers ever had in their logs."""
        for member in self.members:
            member.keep_log()
        return sorted((self.directory / LOGS_NAME).iterdir())

    def _relays_of(self, member: Member) -> tuple[Relay, Relay]:
        return (
            Relay(
                self.links,
                member.name,
                front=member.files.peer,
                via=lambda sender: self._way_to(sender, member),
                has_messages=True,
            ),
            Relay(
                self.links,
                member.name,
                front=member.files.http,
                via=lambda _: (member.direct_http, None),
                has_messages=False,
            ),
        )

    def _way_to(self, sender: str, member: Member) -> tuple[str, str | None]:
        """Return where a relay dials for a server, and from which address."""
        known = self._by_name.get(sender)
        if self.packets is None or known is None:
            return f"{member.host}:{member.peer_port}", None
        return f"{self.packets.beyond(member.host)}:{member.peer_port}", known.host
