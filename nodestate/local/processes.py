"""Writes the configuration of real server processes, and starts, stops, kills and freezes them.

A server is known by its configuration file alone, and is controlled only from outside:
by signals, and through its files while it is down.
"""

import functools
import json
import os
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import psutil

from nodestate.clock import Clock, SystemClock
from nodestate.config.settings import split_address
from nodestate.formats.texts import read_text
from nodestate.system.portable import sleepless_s

STOP_S: Final = 10.0
EXIT_POLL_S: Final = 0.01
START_S_MAX: Final = 600.0
"""The longest wait for a start, even if the processes are still busy."""
LOG_TAIL_LINES: Final = 12
LOG_TAIL_BYTES: Final = 32 << 10
# This range lies below the ephemeral ports, so that no outgoing connection takes the port of a
# server that is restarting. It also lies below the ports that tasks on this machine are given.
FREE_PORTS: Final = range(10_000, 20_000)
FREE_PORT_TRIES: Final = 1000
# The shell script of `tied_group`. It ignores SIGHUP, which the system sends to a group with a
# stopped process when the group's parent ends.
_KILL_AT_END: Final = "trap '' HUP; read _; kill -KILL 0"
_TAKEN_PORTS: Final[set[int]] = set()
_CLAIMS: Final[dict[int, int]] = {}
"""For each reserved port, the descriptor of the UDP socket that reserves the port."""

Setting = str | int | float | bool


class ServerFiles(msgspec.Struct, frozen=True):
    """A server's addresses, configuration file, data directory and log."""

    name: str
    http: str
    peer: str
    config_path: Path
    data_dir: Path
    log_path: Path
    directory: Path
    scheme: str = "http"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.http}"

    @property
    def command(self) -> list[str]:
        """Return the command that starts the server from `directory`."""
        config = os.path.relpath(self.config_path, self.directory)
        return [sys.executable, "-m", "nodestate", "agent", "--config", config]


def read_server_files(config_path: Path, *, directory: Path) -> ServerFiles:
    """Read a server's addresses and paths from its configuration file.

    Paths in the file are relative to `directory`.
    """
    settings = tomllib.loads(read_text(config_path))
    own = next(
        entry for entry in settings["servers"] if entry["name"] == settings["name"]
    )
    data_dir = directory / settings["data_dir"]
    return ServerFiles(
        name=own["name"],
        http=own["http"],
        peer=own["peer"],
        config_path=config_path,
        data_dir=data_dir,
        log_path=data_dir.with_name(f"{data_dir.name}.log"),
        directory=directory,
        scheme="https" if "http_tls_cert" in settings else "http",
    )


def lay_out(
    directory: Path,
    *,
    count: int = 3,
    settings: Mapping[str, Setting] | None = None,
    ports: Sequence[int] = (),
) -> list[ServerFiles]:
    """Write the configuration of `count` servers, with their data under `directory`.

    Each server uses two of `ports`; by default free ones are reserved.
    """
    ports = list(ports) or take_free_ports(2 * count)
    entries = [
        {
            "name": f"server{number}",
            "http": f"127.0.0.1:{ports.pop()}",
            "peer": f"127.0.0.1:{ports.pop()}",
        }
        for number in range(1, count + 1)
    ]
    return [
        read_server_files(
            _write_config(directory, entry["name"], entries, settings or {}),
            directory=directory,
        )
        for entry in entries
    ]


def _write_config(
    directory: Path,
    name: str,
    entries: Sequence[Mapping[str, str]],
    settings: Mapping[str, Setting],
) -> Path:
    own: dict[str, Setting] = {
        "name": name,
        "data_dir": f"data/{name}",
        # A new cluster: there is no existing one to wait for.
        "formation_wait_s": 0.0,
        **settings,
    }
    lines = list(_toml_lines(own))
    for entry in entries:
        lines += ["", "[[servers]]", *_toml_lines(entry)]
    path = directory / f"{name}.toml"
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return path


def _toml_lines(values: Mapping[str, Setting]) -> Iterable[str]:
    """Format scalars, whose JSON form is valid TOML."""
    return (f"{key} = {json.dumps(value)}" for key, value in values.items())


def empty_data_dir(files: ServerFiles) -> None:
    """Empty the data directory of a server that does not run."""
    directory = files.data_dir.resolve()
    aside = directory.with_name(f".{directory.name}.wiped")
    shutil.rmtree(aside, ignore_errors=True)
    # Move all files at once: a server does not start if an interruption leaves it only some.
    with suppress(FileNotFoundError):
        directory.rename(aside)
    directory.mkdir(0o700)
    shutil.rmtree(aside, ignore_errors=True)


def program_off_path() -> Path | None:
    """Return the path of this installation's `nodestate` program, if it is not on the `PATH`.

    Returns `None` if the shell finds that program by its name, or if the program does not exist.
    """
    program = Path(sys.executable).with_name("nodestate")
    found = shutil.which("nodestate")
    # pipx and uv put a link to the program on the path.
    is_found = found is not None and Path(found).resolve() == program.resolve()
    return program if program.exists() and not is_found else None


def program_to_type() -> str:
    return shlex.quote(str(program_off_path() or "nodestate"))


def is_port_free(address: str) -> bool:
    """Say whether a server could listen at the address now."""
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # Ignore connections in TIME_WAIT, as the servers do.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def take_free_ports(count: int, *, for_udp: bool = False) -> list[int]:
    """Return free ports, reserved against other processes that call this, until `release_ports`.

    The reservation lets a server that is down for a while get its ports back. A port is reserved by
    binding the same number for UDP. Ports `for_udp` cannot be held in that way, so they are
    reserved only within this process.
    """
    chosen: list[int] = []
    for _ in range(FREE_PORT_TRIES):
        if len(chosen) == count:
            return sorted(chosen)
        port = secrets.choice(FREE_PORTS)
        if port not in _TAKEN_PORTS and _claim_port(port, for_udp=for_udp):
            _TAKEN_PORTS.add(port)
            chosen.append(port)
    raise OSError(f"no {count} free ports from {FREE_PORTS.start} to {FREE_PORTS.stop}")


def release_ports(ports: Iterable[int]) -> None:
    """End the reservation of ports, each of which holds a descriptor."""
    for port in ports:
        _TAKEN_PORTS.discard(port)
        if port in _CLAIMS:
            socket.close(_CLAIMS.pop(port))


def _claim_port(port: int, *, for_udp: bool = False) -> bool:
    """Try to reserve a free TCP port by binding the same number for UDP; say whether it worked.

    The processes of all users see such a reservation.
    """
    with socket.socket(type=socket.SOCK_DGRAM) as claim:
        try:
            claim.bind(("127.0.0.1", port))
        except OSError:
            return False
        if not is_port_free(f"127.0.0.1:{port}"):
            return False
        if not for_udp:
            _CLAIMS[port] = claim.detach()
    return True


class ServerProcess:
    """A restartable server process.

    Settings in `environment` override the server's configuration file. The server is killed when
    the Python process that started it ends, even by SIGKILL.
    """

    def __init__(
        self, files: ServerFiles, environment: Mapping[str, str] = os.environ
    ) -> None:
        self.files = files
        self.environment = environment
        self._process: subprocess.Popen[bytes] | None = None
        self._earlier_log_bytes = 0

    @property
    def pid(self) -> int:
        """Return the process id of the server, which must have been started."""
        assert self._process is not None, f"{self.files.name} was never started"
        return self._process.pid

    @property
    def has_pid(self) -> bool:
        """Say whether an operating-system process was started; a simulated server has none."""
        return self._process is not None

    @property
    def is_running(self) -> bool:
        """Say whether the process exists, frozen or not."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """Return the exit code, negative for a signal; `None` if it has not exited."""
        return None if self._process is None else self._process.poll()

    def start(
        self,
        environment: Mapping[str, str] | None = None,
        *,
        command: Sequence[str] = (),
    ) -> None:
        """Start the server without waiting; its output is appended to its log file.

        A custom `command` must exec the server, so that signals reach it.
        """
        assert not self.is_running, f"{self.files.name} is running"
        self.files.log_path.parent.mkdir(parents=True, exist_ok=True)
        with self.files.log_path.open("ab") as log:
            if self._process is None:
                self._earlier_log_bytes = os.fstat(log.fileno()).st_size
            self._process = subprocess.Popen(
                command or self.files.command,
                cwd=self.files.directory,
                # A child must not speak to systemd for the service that started it.
                env={**self.environment, **(environment or {}), "NOTIFY_SOCKET": ""},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=tied_group(),
            )

    def terminate(self) -> None:
        """Send SIGTERM, if it is running."""
        if self.is_running:
            os.kill(self.pid, signal.SIGTERM)

    def stop(self, *, within_s: float = STOP_S) -> int:
        """Send SIGTERM, and SIGKILL after `within_s`; return the exit code."""
        self.terminate()
        try:
            return self.wait(within_s=within_s)
        except subprocess.TimeoutExpired:
            return self.kill()

    def kill(self) -> int:
        """Send SIGKILL and return the exit code."""
        assert self._process is not None, f"{self.files.name} was never started"
        self._process.kill()
        return self._process.wait()

    def wipe(self) -> None:
        """Remove all data of the server, which must not run."""
        empty_data_dir(self.files)

    def freeze(self) -> None:
        """Send SIGSTOP."""
        os.kill(self.pid, signal.SIGSTOP)

    def thaw(self) -> None:
        """Send SIGCONT."""
        os.kill(self.pid, signal.SIGCONT)

    def wait(self, *, within_s: float) -> int:
        """Wait for the process to exit by itself, and return its exit code."""
        assert self._process is not None, f"{self.files.name} was never started"
        # Do not use the timeout of `Popen.wait`: a test may have frozen its clock.
        end_s = sleepless_s() + within_s
        while (code := self._process.poll()) is None:
            if sleepless_s() >= end_s:
                raise subprocess.TimeoutExpired(self.files.command, within_s)
            time.sleep(EXIT_POLL_S)
        return code

    def log_text(self) -> str:
        return self.files.log_path.read_text(encoding="utf-8", errors="replace")

    def log_tail(self) -> str:
        """Return the last lines of the log since the first `start`, or a note if it is gone."""
        try:
            with self.files.log_path.open("rb") as log:
                size = log.seek(0, os.SEEK_END)
                was_cut = size < self._earlier_log_bytes
                start = 0 if was_cut else self._earlier_log_bytes
                log.seek(max(start, size - LOG_TAIL_BYTES))
                text = log.read().decode(errors="replace")
        except FileNotFoundError:
            return "(there is no log)"
        return "\n".join(text.splitlines()[-LOG_TAIL_LINES:])


class StartDeadline:
    """A time limit on the start-up of processes. Time counts only while all of them are idle.

    On a busy machine, or with a long log to replay, a healthy start can take any length of time.
    But a sleeping process is waiting for something else, such as a peer that never comes.
    `START_S_MAX` limits the whole wait.
    """

    def __init__(
        self,
        idle_s_max: float,
        pids: Callable[[], Iterable[int]],
        clock: Clock | None = None,
    ) -> None:
        self._idle_s_left = idle_s_max
        self._pids = pids
        self._clock = clock or SystemClock()
        self._began_s = self._looked_s = self._clock.monotonic_s()

    def is_over(self) -> bool:
        """Say whether to give up.

        Call this often: all the time since the last call counts as idle if the processes are idle
        now.
        """
        now_s = self._clock.monotonic_s()
        if not any(map(_is_at_work, self._pids())):
            self._idle_s_left -= now_s - self._looked_s
        self._looked_s = now_s
        return self._idle_s_left < 0 or now_s - self._began_s > START_S_MAX


def _is_at_work(pid: int) -> bool:
    """Say whether a process runs, or waits for a processor or for its disk."""
    with suppress(psutil.Error):  # on macOS, psutil calls every live process running
        status = psutil.Process(pid).status()
        is_running = status == psutil.STATUS_RUNNING and not psutil.MACOS
        return is_running or status == psutil.STATUS_DISK_SLEEP
    return False


@functools.cache
def tied_group() -> int:
    """Return a process group that is killed when this process ends, however it ends.

    A shell leads the group and reads from a pipe whose other end only this process
    holds. When the kernel closes that end, the shell kills the group. Ctrl-C in a
    terminal does not reach the group.
    """
    reading, _ = os.pipe()
    return os.posix_spawn(
        "/bin/sh",
        ["sh", "-c", _KILL_AT_END, "nodestate: kills what is left of a run"],
        {},
        file_actions=[
            (os.POSIX_SPAWN_DUP2, reading, 0),
            (os.POSIX_SPAWN_CLOSE, 1),
            (os.POSIX_SPAWN_CLOSE, 2),
        ],
        setpgroup=0,
    )


def stop_all(servers: Sequence[ServerProcess], *, within_s: float = STOP_S) -> None:
    """Stop all servers in parallel, killing those that miss the deadline."""
    clock = SystemClock()
    end = clock.monotonic_s() + within_s
    for server in servers:
        server.terminate()
    for server in servers:
        if server.is_running:
            server.stop(within_s=max(0.0, end - clock.monotonic_s()))
