"""`scripts/lab up`: servers for a person to use, in the foreground until Ctrl-C.

The word `ready` is printed once and only when every server serves, so that a script can
wait for it. One lock per data directory says whether such a cluster is running.
"""

import asyncio
import contextlib
import fcntl
import os
import shlex
import shutil
import signal
import sys
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import aiohttp

from cluster.ending import call_at_end
from cluster.probe import ask_server, open_session, wait_for_leader
from cluster.real import behind
from nodestate.processes import ServerFiles, ServerProcess, is_port_free, stop_all
from nodestate.texts import read_text

SERVING_S: Final = 60.0
WATCH_S: Final = 0.25
LOCK_NAME: Final = "cluster.lock"
LOCAL: Final = Path(__file__).parent / "local"
"""Where the settings of the servers are that are meant if none are named."""
EXIT_OK: Final = 0
EXIT_FAILED: Final = 1


class ClusterError(Exception):
    """Why the servers cannot be started, or did not stay; the text is for a person."""


def lock_path(servers: Sequence[ServerFiles]) -> Path:
    """Return the file that is locked while these servers are kept up."""
    return servers[0].data_dir.parent / LOCK_NAME


def start_request(files: ServerFiles) -> Path:
    """Return the file by which another terminal asks for a server to be started again.

    Who keeps the cluster up starts it, and so ends it with the others.
    """
    return files.data_dir.with_suffix(".start")


@contextlib.contextmanager
def hold_lock(servers: Sequence[ServerFiles]) -> Iterator[None]:
    """Be the only one who keeps these servers up."""
    path = lock_path(servers)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a+", encoding="utf-8") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            file.seek(0)
            raise ClusterError(
                f"this cluster is already running, kept up by process {file.read().strip()}; "
                "`scripts/lab down` stops it"
            ) from error
        file.truncate(0)
        file.write(f"{os.getpid()}\n")
        file.flush()
        yield
        file.truncate(0)


def _rpc_of(files: ServerFiles) -> str:
    """Return where a server listens for Nomad's agents, "" if it does not."""
    return str(tomllib.loads(read_text(files.config_path)).get("rpc", ""))


def check_ports(servers: Sequence[ServerFiles]) -> None:
    """Raise `ClusterError` naming every port that somebody else has."""
    taken = [
        f"{address} ({use} of {files.name})"
        for files in servers
        for use, address in (
            ("HTTP", files.http),
            ("peers", files.peer),
            ("agents", _rpc_of(files)),
        )
        if address and not is_port_free(address)
    ]
    if taken:
        raise ClusterError(
            f"port in use: {', '.join(taken)}; stop what listens there, or, if these "
            "are servers of this checkout that were left behind, `scripts/lab down`"
        )


def remove_data(servers: Sequence[ServerFiles]) -> None:
    """Forget everything that these servers ever knew."""
    for files in servers:
        if files.data_dir.exists():
            shutil.rmtree(files.data_dir)
        files.log_path.unlink(missing_ok=True)


def run_up(
    servers: Sequence[ServerFiles], *, fresh: bool, has_links: bool = False
) -> int:
    """Start the servers, keep them company, and return the exit code.

    With links, what servers send each other can be held up from another terminal.
    """
    with hold_lock(servers):
        check_ports(servers)
        if fresh:
            remove_data(servers)
        behind.path_of(servers).unlink(missing_ok=True)
        for files in servers:
            start_request(files).unlink(missing_ok=True)
        if has_links:
            behind.lay_links(servers)
        try:
            return asyncio.run(_keep_up(servers))
        finally:
            behind.path_of(servers).unlink(missing_ok=True)


async def _keep_up(servers: Sequence[ServerFiles]) -> int:
    stop = asyncio.Event()
    call_at_end(stop.set)
    processes = [ServerProcess(files) for files in servers]
    links = behind.read_links(servers)
    try:
        for process in processes:
            behind.start_server(process, links)
        async with open_session() as session, asyncio.TaskGroup() as group:
            company = group.create_task(_keep_company(session, processes))
            stopped = group.create_task(stop.wait())
            relaying = group.create_task(_relay(servers, has_links=links is not None))
            await asyncio.wait({company, stopped}, return_when=asyncio.FIRST_COMPLETED)
            for task in (company, stopped, relaying):
                task.cancel()
    except* ClusterError as group_error:
        raise group_error.exceptions[0] from None
    finally:
        # Whoever read what is said may be gone, and the servers have to stop all the same.
        with contextlib.suppress(OSError):
            _say("stopping")
        for process in processes:
            # One that was paused only hears of its end when it goes on.
            if process.is_running:
                process.thaw()
        stop_all(processes)
    _report_strangers(servers)
    _say("stopped")
    return EXIT_OK


async def _relay(servers: Sequence[ServerFiles], *, has_links: bool) -> None:
    if has_links:
        await behind.keep_links(servers)


def _say(text: str) -> None:
    print(text, flush=True)


async def _keep_company(
    session: aiohttp.ClientSession, processes: Sequence[ServerProcess]
) -> None:
    """Say when the servers serve, and then what becomes of each."""
    servers = [process.files for process in processes]
    for files in servers:
        _say(f"starting {files.name}, log {files.shown(files.log_path)}")

    def check() -> None:
        for process in processes:
            if not process.is_running:
                raise ClusterError(_obituary(process))

    try:
        leader = await wait_for_leader(
            session, servers, within_s=SERVING_S, check=check
        )
    except TimeoutError as error:
        raise ClusterError(str(error)) from error
    _say(_greeting(servers, leader))
    await _watch(session, processes)


def _obituary(process: ServerProcess) -> str:
    code = process.exit_code
    assert code is not None
    how = (
        f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended ({code})"
    )
    if code == -signal.SIGKILL:
        return f"{process.files.name} {how}"  # it could not say why
    log = process.files.shown(process.files.log_path)
    return f"{process.files.name} {how}; the last lines of {log}:\n{process.log_tail()}"


def _greeting(servers: Sequence[ServerFiles], leader: ServerFiles) -> str:
    first, last = servers[0], servers[-1]
    middle = servers[len(servers) // 2]
    program = first.shown(Path(sys.executable).with_name("nodestate"))
    lines = ["ready"]
    for files in servers:
        role = "leads" if files.name == leader.name else "follows"
        lines.append(f"  {files.url}  {files.name} {role}")
    lines.append(f"the page: {first.url}/ui/")
    if listening := list(filter(None, map(_rpc_of, servers))):
        lines.append(f"Nomad's agents connect with -servers={','.join(listening)}")
    lines += [
        "try, in another terminal:",
        f"  {program} node register -name first -address {first.url}",
        f"  curl '{middle.url}/v1/nodes?pretty'",
        f"  {program} node status -address {last.url}",
        "Ctrl-C stops all.",
    ]
    return "\n".join(lines)


async def _watch(
    session: aiohttp.ClientSession, processes: Sequence[ServerProcess]
) -> None:
    """Report who dies and who answers again, and start who is asked for, while any lives."""
    servers = [process.files for process in processes]
    links = behind.read_links(servers)
    living = {process.files.name: process for process in processes}
    dead: dict[str, ServerProcess] = {}
    while living or dead:
        await asyncio.sleep(WATCH_S)
        for process in processes:
            if _is_asked_for(process):
                _say(f"starting {process.files.name} again")
                start_request(process.files).unlink()
                behind.start_server(process, links)
                living[process.files.name] = process
        for name, process in list(living.items()):
            if not process.is_running:
                dead[name] = living.pop(name)
                _say(_obituary(process))
                _say(f"to start it again: {_restart_text(process.files, servers)}")
        if dead and not living:
            raise ClusterError("no server is left")
        for name, process in list(dead.items()):
            if (await ask_server(session, process.files)).is_serving:
                del dead[name]
                _say(f"{name} serves again")
    await asyncio.Event().wait()


def _is_asked_for(process: ServerProcess) -> bool:
    return (
        start_request(process.files).exists()
        and not process.is_running
        and is_port_free(process.files.http)
    )


def _restart_text(files: ServerFiles, servers: Sequence[ServerFiles]) -> str:
    """Return what a person can type in another terminal."""
    command = ["scripts/lab", "restart", files.name]
    if files.config_path.parent.resolve() != LOCAL.resolve():
        command += [f"--config={one.shown(one.config_path)}" for one in servers]
    return shlex.join(command)


def _report_strangers(servers: Sequence[ServerFiles]) -> None:
    """Name the servers that were not started here, and so are not stopped here."""
    for files in servers:
        if not is_port_free(files.http):
            _say(
                f"{files.name} was started by hand and still runs;"
                " `scripts/lab down` stops it too"
            )
