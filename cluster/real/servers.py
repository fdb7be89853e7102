"""One real server process under the lab's control, and the status that it reports.

Each server has an advertised address, where the lab's fault proxy (a relay) listens, and a private
address behind that proxy. The server reads its disk and clock faults from a file of "orders". The
lab can damage its data directory while the server is down.
"""

import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import aiohttp
import psutil

from cluster.checkers.growth import memory_mib
from cluster.inside.orders import LISTEN_VARIABLE, ORDERS_VARIABLE, OrderFile, Orders
from cluster.inside.power_loss import archive_of
from cluster.stage import Harm
from nodestate.local.probe import DOWN, Standing, ask_standing
from nodestate.local.processes import ServerFiles, ServerProcess, take_free_ports

CHECKOUT: Final = Path(__file__).parent.parent.parent
LOGS_NAME: Final = "logs"
LOOPBACK: Final = "127.0.0.1"


class Member:
    """One real server of the lab's cluster: its process, addresses, files and injected faults."""

    def __init__(self, files: ServerFiles, number: int, directory: Path) -> None:
        peer_port, http_port, *rpc_ports = take_free_ports(4)
        self.name = files.name
        self.host = f"127.0.0.{number + 1}"
        """The loopback address on which this server, and no other, listens for peers."""
        self.files = files
        self.process = ServerProcess(files)
        self.peer_port = peer_port
        self.rpc, self.direct_rpc = (f"{LOOPBACK}:{port}" for port in rpc_ports)
        self.direct_http = f"{LOOPBACK}:{http_port}"
        """The HTTP address that bypasses the relays, for the lab itself."""
        self.standing = Standing()
        self._waited_ns: dict[int, int] = {}
        self._read_log_bytes = 0
        self.excuse_count = 0
        """How many active faults allow the server to be down."""
        self.excused_until_s = 0.0
        self.shadow = directory / f"{files.name}.shadow"
        # The path must be absolute, since the server runs in another working directory.
        self._directory = directory.absolute()
        self._order_file = OrderFile(directory / f"{files.name}.orders")
        self.orders = Orders()
        self.life = 1
        """Counts the server's data directories: each wipe adds one."""

    @property
    def url(self) -> str:
        """Return the URL that bypasses the relays."""
        return f"http://{self.direct_http}"

    def start(self, prefix: Sequence[str] = ()) -> None:
        """Start the server through `cluster.inside`; `prefix` wraps its command."""
        self.standing, self.excused_until_s = Standing(), 0.0
        python, *_, flag, config = self.files.command
        self.process.start(
            {
                "PYTHONPATH": str(CHECKOUT),
                "NODESTATE_HTTP": self.direct_http,
                "NODESTATE_RPC": self.direct_rpc,
                LISTEN_VARIABLE: f"{self.host}:{self.peer_port}",
                ORDERS_VARIABLE: str(self._directory / f"{self.name}.orders"),
            },
            command=(
                *prefix,
                python,
                *("-m", "cluster.inside", "agent", flag, config),
            ),
        )

    async def ask_standing(self, session: aiohttp.ClientSession) -> Standing:
        return await ask_standing(session, self.url)

    def is_frozen(self) -> bool:
        with suppress(psutil.Error):
            return psutil.Process(self.process.pid).status() == psutil.STATUS_STOPPED
        return False

    def open_file_count(self) -> int:
        with suppress(psutil.Error):
            return psutil.Process(self.process.pid).num_fds()
        return 0

    def memory_mib(self) -> float:
        """Return the server's memory use, or 0 if the server is not answering."""
        if self.standing.role != DOWN:
            with suppress(OSError, StopIteration):
                return round(memory_mib(self.process.pid), 1)
        return 0.0

    def starved_ns(self) -> int:
        """Return how long the server, or the lab, waited for a CPU since the last call."""
        before, self._waited_ns = self._waited_ns, {}
        for pid in (self.process.pid, os.getpid()):
            with suppress(OSError):
                _, waited, _ = Path(f"/proc/{pid}/schedstat").read_bytes().split()
                self._waited_ns[pid] = int(waited)
        waits = (now - before.get(pid, now) for pid, now in self._waited_ns.items())
        return max(waits, default=0)

    def follow_log(self) -> Callable[[], str]:
        """Return a function that reads what the server logs from now on."""
        position = self.files.log_path.stat().st_size

        def read() -> str:
            with self.files.log_path.open("rb") as log:
                log.seek(position)
                return log.read().decode(errors="replace")

        return read

    def new_log_lines(self) -> Iterator[str]:
        """Yield the complete lines that the server has logged since the last call."""
        with suppress(FileNotFoundError), self.files.log_path.open("rb") as log:
            log.seek(self._read_log_bytes)
            for line in log:
                if not line.endswith(b"\n"):
                    return
                self._read_log_bytes += len(line)
                yield line.decode(errors="replace").rstrip()

    def harm(self, harm: Harm) -> str:
        """Damage a file of the stopped server; return its name, "" if none."""
        paths = [one for one in self.files.data_dir.iterdir() if one.name != "lock"]
        harmed = harm({path.name: path.read_bytes() for path in paths})
        if harmed is None:
            return ""
        name, left = harmed
        if left is None:
            (self.files.data_dir / name).unlink()
        else:
            (self.files.data_dir / name).write_bytes(left)
        return name

    # Clock and disk faults

    def order(self, orders: Orders) -> None:
        """Replace the server's clock and disk faults."""
        self.orders = orders
        self._order_file.write(orders)

    def effect_count(self, order_id: str) -> int:
        return self._order_file.effect_count(order_id)

    # The journal, for the checkers

    def keep_log(self) -> None:
        """Copy the journal aside for the checkers, since the next disk fault may destroy it."""
        log = self._directory / LOGS_NAME / f"{self.name}-{self.life}"
        log.mkdir(parents=True, exist_ok=True)
        # A server that runs may move a file to the archive meanwhile.
        archive = archive_of(self.shadow)
        for directory in (archive, self.files.data_dir):
            for file in directory.glob("journal-*.log"):
                try:
                    shutil.copyfile(file, log / file.name)
                except FileNotFoundError:
                    shutil.copyfile(archive / file.name, log / file.name)

    def wait_to_be_added(self) -> None:
        """Make the server wait to be added: in its settings, `join` replaces the server list."""
        path = self.files.config_path
        own, has_list, _ = path.read_text("utf-8").partition("[[servers]]")
        if has_list:
            path.write_text(f'{own}join = true\npeer = "{self.files.peer}"\n', "utf-8")

    def forget_everything(self) -> None:
        """Wipe the data directory, so that the server comes back empty."""
        for directory in (self.files.data_dir, self.shadow, archive_of(self.shadow)):
            shutil.rmtree(directory, ignore_errors=True)
        self.life += 1
