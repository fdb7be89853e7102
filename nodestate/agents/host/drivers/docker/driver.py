"""The driver `docker`: starts containers, watches the daemon, and removes what is left.

The agent takes a container for its own only if the container belongs to this node or to this data
directory, and one of its labels has the container's own name. The name is checked because an image
that somebody commits from a container inherits that container's labels.
"""

import asyncio
import json
import os
import re
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary
from zlib import crc32

import structlog

from nodestate.agents.host.directory import DataDirectory, boot_id
from nodestate.agents.host.drivers.docker.container import (
    DAEMON_LABEL,
    Container,
    answered,
    first_of,
)
from nodestate.agents.host.drivers.docker.engine import CALL_S_MAX, Engine, EngineError
from nodestate.agents.host.drivers.docker.images import Images
from nodestate.agents.host.drivers.docker.plan import (
    ALLOCATION_LABEL,
    Body,
    bound_paths,
    config_of,
    plan_container,
    plan_network,
    shared_network,
)
from nodestate.agents.host.drivers.interface import (
    Fingerprint,
    Run,
    StartRequest,
    TemporaryLaunchError,
)
from nodestate.agents.host.facts import DockerSpec
from nodestate.agents.host.launch import IN_A_CONTAINER, LaunchError
from nodestate.agents.host.names.askers import CONTAINER_BRIDGE
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.agents.host.tree import SECRETS, SHARED, Tree
from nodestate.clock import Clock
from nodestate.jobspec.docker_config import HOST_BINDS, PRIVILEGED, DockerConfig
from nodestate.jobspec.features import VOLUMES

CHECK_EVERY_S: Final = 5.0
CHECK_S_MAX: Final = 10.0
START_S_MAX: Final = 300.0
"""How long a start waits for a daemon that does not answer, and then fails. This applies only while
the container has certainly not been started."""
NODE_LABEL: Final = "nodestate.node_id"
NAME_LABEL: Final = "nodestate.container"
DIRECTORY_LABEL: Final = "nodestate.data_dir"
BOOT_LABEL: Final = "nodestate.boot_id"

_ALIVE: Final = ("running", "paused")
_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")

log = structlog.get_logger()


class Docker:
    """The driver `docker`, which runs this node's tasks as containers."""

    def __init__(
        self, spec: DockerSpec, directory: DataDirectory, clock: Clock
    ) -> None:
        self.name_server: Callable[[], Awaitable[str]] | None = None
        self._version = ""
        """The daemon's version; empty while the daemon does not answer."""
        self._lack = ""
        self._spec = spec
        self._directory = directory
        self._clock = clock
        self._engine = Engine(spec.host)
        self._images = Images(self._engine, directory.path / "images.json", clock)
        self._is_silent = False
        self._unwanted: set[str] = set()
        """Containers that could not be removed."""
        self._unreleased: set[str] = set()
        """Allocations whose containers could not even be listed."""
        self._locks = WeakValueDictionary[str, asyncio.Lock]()

    # The daemon

    async def open(self) -> None:
        await self._check()

    def fingerprint(self) -> Fingerprint:
        attributes, consents = {}, self._spec.consents
        if self._version:
            attributes["driver.docker.version"] = self._version
            for feature in sorted(consents & {PRIVILEGED, HOST_BINDS}):
                attributes[f"driver.{feature}.enabled"] = "true"  # Nomad's names
        fault = "" if self._version else "Docker does not answer"
        features = consents | {VOLUMES}
        return Fingerprint(fault, attributes, features, ("bridge",), self._lack)

    async def watch(self) -> None:
        async def repeat(step: Callable[[], Awaitable[None]]) -> None:
            while True:
                await self._clock.sleep(CHECK_EVERY_S)
                await step()

        async with asyncio.TaskGroup() as group:  # a removal may take a kill timeout
            for step in (self._check, self._remove_leftovers):
                group.create_task(repeat(step))

    async def _check(self) -> None:
        try:
            version = await self._engine.version(CHECK_S_MAX)
        except EngineError as error:
            if not self._is_silent:
                log.warning("driver docker is unhealthy", error=str(error))
            self._version, self._is_silent = "", True
            return
        is_back = not self._version
        self._version, self._is_silent = version, False
        if is_back:
            log.info("driver docker is healthy", version=version)
            self._lack = await self._engine.lack(CHECK_S_MAX)
            if self._lack:
                log.warning(self._lack)

    async def _remove_leftovers(self) -> None:
        if self._version:
            await asyncio.gather(
                *map(self._try_to_remove, self._unwanted),
                *map(self.release, self._unreleased),
            )
            if self._spec.image_delay_s is not None:
                await self._images.collect(self._spec.image_delay_s)

    # Runs

    @asynccontextmanager
    async def running(self, start: StartRequest) -> AsyncIterator[Run]:
        self._unreleased.discard(start.assignment.id)
        until_s, has_waited = self._clock.monotonic_s() + START_S_MAX, False
        while True:
            try:
                id_ = await self._start_with_network(start)
                break
            except EngineError as error:
                failure = TemporaryLaunchError(f"Failed to start container: {error}")
                if has_waited and "port is already allocated" in str(error):
                    # A daemon that dies during a start never frees the port. So fail without a
                    # restart: a replacement can get another port.
                    raise LaunchError(str(failure)) from None
                if error.status or self._clock.monotonic_s() >= until_s:
                    raise failure from None
            if not has_waited:
                start.note("Waiting for Docker to answer")
                has_waited = True
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_EVERY_S):
                    await start.until_stopped()
                raise failure
        async with self._following(id_, start) as run:
            yield run

    @asynccontextmanager
    async def taken_up(self, start: StartRequest, /) -> AsyncIterator[Run | None]:
        self._unreleased.discard(start.assignment.id)
        while True:
            with suppress(EngineError):
                found = await self._find_left(start)
                break
            await self._clock.sleep(CHECK_EVERY_S)
        if found is None:
            yield None
            return
        if found["State"] == "exited" and found["Labels"].get(BOOT_LABEL) != boot_id():
            # Docker does not say whether the shutdown ended it, so no exit code is trusted.
            async with self._following(found["Id"], start) as run:
                await run.wait()  # for its last output
            yield None
            return
        async with self._following(found["Id"], start) as run:
            run.has_ended = found["State"] not in (*_ALIVE, "created")
            if found["State"] == "paused":
                run.resume()
            yield run

    async def _find_left(self, start: StartRequest) -> dict[str, Any] | None:
        """Return the task's container, if that was ever started."""
        if start.run_id and self._is_silent:
            # Its checks must not wait for Docker. "paused" is the safe guess: it is alive
            # until Docker says otherwise, and is resumed only if it is really paused.
            return {"Id": start.run_id, "State": "paused"}
        found = await self._find(start, _name_of(start))
        return found if found and await self._was_started(found["Id"]) else None

    async def _was_started(self, id_: str) -> bool:
        """Say whether a container was ever started.

        Unlike listing containers, inspecting one waits for a start that the daemon is still working
        on.
        """
        shown = await self._engine.call_if_there("GET", f"/containers/{id_}/json")
        return shown is not None and shown["State"]["Status"] != "created"

    async def allocation_ids(self) -> set[str] | None:
        if self._is_silent:
            return None
        try:
            found = await self._own()
        except EngineError:
            return None
        return {*map(_allocation_of, found), *self._images.allocation_ids()}

    async def is_idle(self) -> bool:
        if self._is_silent:
            return False
        try:
            return all(one["State"] == "exited" for one in await self._own())
        except EngineError:
            return False

    async def release(
        self, allocation_id: str, /, *, keeps_exits: bool = False
    ) -> None:
        try:
            found = await self._own(allocation_id)
        except EngineError:
            if not keeps_exits:  # the next try would remove the exits too
                self._unreleased.add(allocation_id)
        else:
            self._unreleased.discard(allocation_id)
            if keeps_exits:
                found = [one for one in found if one["State"] != "exited"]
            await asyncio.gather(*(self._try_to_remove(one["Id"]) for one in found))
        await self._images.release(allocation_id)  # last, since it needs the disk

    @asynccontextmanager
    async def _following(
        self, id_: str, start: StartRequest
    ) -> AsyncIterator[Container]:
        run = Container(self._engine, id_, start, self._lock(start), self._clock)
        is_kept = self._directory.keeps_tasks
        try:
            yield run
            is_kept = False  # it has ended; else the agent is ending
        finally:
            await run.close()
            if not is_kept:
                await self._try_to_remove(id_)

    # Steps of a start

    async def _start_with_network(self, start: StartRequest) -> str:
        config, network = config_of(start), shared_network(start)
        holder = "" if network is None else f"nomad_init_{start.assignment.id}"
        body = await READERS.run(plan_container, start, config, holder)
        body["Image"] = await self._image(start, config)
        if network is not None:
            image = await self._image(start, DockerConfig(self._spec.infra_image))
            plan = plan_network(start, network) | {"Image": image}
            await self._hold_network(start, holder, plan)
        return await self._start(start, body)

    async def _image(self, start: StartRequest, config: DockerConfig) -> str:
        getting = asyncio.create_task(self._images.get(start, config))
        try:
            if not await first_of(getting, start.until_stopped()):
                raise TemporaryLaunchError("the task was stopped during the download")
            return getting.result()
        finally:
            getting.cancel()

    async def _hold_network(self, start: StartRequest, name: str, body: Body) -> None:
        async with self._lock(start):
            found = await self._find(start, name)
            if found and found["State"] in _ALIVE:
                return
            if found:  # under a new id, so that no sibling takes it for its own bridge
                await self._remove(found["Id"])
            id_ = await self._create(start, name, body)
            await self._engine.call("POST", f"/containers/{id_}/start")

    async def _start(self, start: StartRequest, body: Body) -> str:
        name, allocation = _name_of(start), Path(start.launch["directory"]).parent
        inside = [one for one in bound_paths(body) if one.is_relative_to(allocation)]
        if earlier := await self._find(start, name):
            await self._remove(earlier["Id"])
        await WRITERS.run(_open_to_all_users, Path(start.launch["directory"]))
        async with self._lock(start):
            id_ = await self._create(start, name, body)
            try:
                async with self._unchanging(start, inside):
                    await READERS.run(_refuse_links, inside, allocation)
                    await self._start_once(id_)
            except EngineError, LaunchError:
                await self._try_to_remove(id_)
                raise
        return id_

    async def _start_once(self, id_: str) -> None:
        """Start a container, and never start it twice.

        If the call gets no answer, the task may be running or may have finished. So wait until
        Docker can say whether the container was started.
        """
        try:
            await self._engine.call("POST", f"/containers/{id_}/start")
        except EngineError as error:
            was_started = partial(self._was_started, id_)
            if error.status or not await answered(was_started, self._clock):
                raise

    @asynccontextmanager
    async def _unchanging(
        self, start: StartRequest, paths: Sequence[Path]
    ) -> AsyncIterator[None]:
        """Temporarily pause the allocation's containers that could put a symlink into `paths`.

        Docker follows symbolic links when it starts a container, which is after our check for them.
        A bind mount's source path does not say which directory the mount has now, since directories
        can be renamed. The only certainty is about the standard bind mounts, such as `/local`: none
        of them lies above another container's standard mount. So every running container with a
        writable bind mount is paused, unless its writable mounts and `paths` are only the standard
        ones.
        """
        usual = set(IN_A_CONTAINER.values())
        harmless = usual if len(paths) == len(usual) else set()
        async with AsyncExitStack() as paused:
            for one in await self._own(start.assignment.id):
                binds = (m for m in one["Mounts"] or () if m["Type"] == "bind")
                writable = {m["Destination"] for m in binds if m["RW"]}
                if one["State"] == "running" and writable - harmless:
                    paused.push_async_callback(self._unpause, one["Id"])
                    await self._pause(start, one["Id"])
            yield

    async def _pause(self, start: StartRequest, id_: str) -> None:
        try:
            # No time limit: a pause that timed out could still take effect after its `_unpause`.
            await self._engine.call("POST", f"/containers/{id_}/pause", wait_s_max=None)
        except EngineError:  # no matter if it has just ended
            found = await self._own(start.assignment.id)
            if any(one["Id"] == id_ and one["State"] == "running" for one in found):
                raise

    async def _unpause(self, id_: str) -> None:
        call = partial(self._engine.call, wait_s_max=CHECK_S_MAX)
        try:
            await answered(
                lambda: call("POST", f"/containers/{id_}/unpause"), self._clock
            )
        except EngineError as error:
            log.warning("container not resumed", container=id_, error=str(error))

    def _lock(self, start: StartRequest) -> asyncio.Lock:
        """Return the lock under which an allocation's containers start, one at a time."""
        return self._locks.setdefault(start.assignment.id, asyncio.Lock())

    # Our containers

    async def _reaches_node(self, network: str) -> bool:
        """Say whether a container on this Docker network can use the node's name server."""
        network = "bridge" if network in ("", "default") else network
        if not _PLAIN_NAME.fullmatch(network):  # such as container:NAME
            return False
        shown = await self._engine.call("GET", f"/networks/{network}")
        name = (shown.get("Options") or {}).get("com.docker.network.bridge.name")
        is_known = not name or bool(CONTAINER_BRIDGE.fullmatch(name))
        return is_known and shown.get("Driver") in ("bridge", "host")

    async def _create(self, start: StartRequest, name: str, body: Body) -> str:
        host = body["HostConfig"]
        own = await self.name_server() if self.name_server else ""
        for text in host.get("Dns", ()):
            try:
                ip_address(text)
            except ValueError:
                start.note(f"The DNS server {text!r} is left out: it is no IP address")
                host["Dns"] = [one for one in host["Dns"] if one != text]
        if own and await self._reaches_node(host["NetworkMode"]):
            host["Dns"] = host.get("Dns") or [own]
        labels = body.get("Labels", {}) | {
            ALLOCATION_LABEL: start.assignment.id,
            NODE_LABEL: self._directory.node_id,
            DIRECTORY_LABEL: str(self._directory.path),
            NAME_LABEL: name,
            BOOT_LABEL: boot_id(),
            DAEMON_LABEL: await self._engine.start_id(),
        }
        created = await self._engine.call(
            "POST", "/containers/create", body | {"Labels": labels}, name=name
        )
        return str(created["Id"])

    async def _own(self, allocation_id: str = "") -> list[dict[str, Any]]:
        labels = [NODE_LABEL, ALLOCATION_LABEL]
        if allocation_id:
            labels.append(f"{ALLOCATION_LABEL}={allocation_id}")
        listed = await self._engine.call(
            "GET",
            "/containers/json",
            wait_s_max=CHECK_S_MAX,
            all="1",
            filters=json.dumps({"label": labels}),
        )
        of_agents = [
            one
            for one in listed
            if f"/{one['Labels'].get(NAME_LABEL)}" in (one["Names"] or ())
        ]
        own = {
            _allocation_of(one)
            for one in of_agents
            if one["Labels"][NODE_LABEL] == self._directory.node_id
            or one["Labels"].get(DIRECTORY_LABEL) == str(self._directory.path)
        }
        return [one for one in of_agents if _allocation_of(one) in own]

    async def _find(self, start: StartRequest, name: str) -> dict[str, Any] | None:
        found = await self._own(start.assignment.id)
        return next((one for one in found if f"/{name}" in one["Names"]), None)

    async def _remove(self, id_: str) -> None:
        """Stop a container by its own signal and timeout; remove it with its anonymous volumes."""
        path = f"/containers/{id_}"
        try:
            shown = await self._engine.call(
                "GET", f"{path}/json", wait_s_max=CHECK_S_MAX
            )
            if shown["State"]["Running"]:
                wait_s_max = CALL_S_MAX + (shown["Config"].get("StopTimeout") or 0)
                await self._engine.call("POST", f"{path}/stop", wait_s_max=wait_s_max)
            try:
                await self._engine.call("DELETE", path, force="1", v="1")
            except EngineError as error:
                if error.status != HTTPStatus.CONFLICT:  # else it is being removed
                    raise
                await self._engine.call("POST", f"{path}/wait", condition="removed")
        except EngineError as error:
            if not error.is_missing:
                raise

    async def _try_to_remove(self, id_: str) -> None:
        """Remove a container; after a failure, leave it for `_remove_leftovers` to try again."""
        try:
            await self._remove(id_)
        except EngineError as error:
            log.warning("container not removed", container=id_, error=str(error))
            self._unwanted.add(id_)
        else:
            self._unwanted.discard(id_)


def _allocation_of(container: dict[str, Any]) -> str:
    return str(container["Labels"][ALLOCATION_LABEL])


def _name_of(start: StartRequest) -> str:
    """Return Nomad's name for a task's container, where Docker allows that."""
    name = start.task.name
    if not _PLAIN_NAME.fullmatch(name):
        name = f"task.{crc32(name.encode()):08x}"
    return f"{name}-{start.assignment.id}"


def _open_to_all_users(own: Path) -> None:
    """Make the task's directories writable for any user, since the image's user is unknown.

    The task's top directory, `own`, stays closed, and so keeps the node's users out.
    """
    modes = {(own.name, "local"): 0o777, (own.name, SECRETS): 0o777, (SHARED,): 0o1777}
    modes |= {(SHARED, "data"): 0o777, (SHARED, "tmp"): 0o777}
    for parts, mode in modes.items():
        with suppress(OSError), Tree(own.parent).directory(parts) as directory:
            os.fchmod(directory, mode)


def _refuse_links(paths: Sequence[Path], allocation: Path) -> None:
    for path in paths:
        names = path.relative_to(allocation).parts
        for step in (Path(*names[: count + 1]) for count in range(len(names))):
            try:
                mode = (allocation / step).lstat().st_mode
            except FileNotFoundError:
                break  # Docker creates it, or refuses
            except OSError, ValueError:
                raise LaunchError(f'"{step}" cannot be checked for links') from None
            if stat.S_ISLNK(mode):
                raise LaunchError(f'"{step}" is a symbolic link, and is not mounted')
