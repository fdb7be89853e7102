"""A fake of Docker's Engine API, on a Unix socket. Containers run until a test ends them."""

import asyncio
import json
import struct
from base64 import urlsafe_b64decode
from datetime import UTC, datetime
from itertools import count

from aiohttp import web

from nodestate.testing.proxy import close_listener

NO_PROCESS = 1 << 30


class FakeContainer:
    def __init__(self, id_, name, body):
        self.id, self.name, self.body = id_, name, body
        self.state, self.code, self.is_oom_killed = "created", 0, False
        self.frames, self.signals = [], []
        self.ended, self.ended_at = asyncio.Event(), datetime.now(UTC)
        self.image_id, self.start_count, self.network = None, 0, ""

    def say(self, text, stream=1):
        line = f"2020-01-01T00:00:00.{len(self.frames) // 2:09d}Z {text}".encode()
        self.frames.append(struct.pack(">BxxxL", stream, len(line)) + line)

    def end(self, code, *, is_oom_killed=False):
        if self.state != "exited":
            self.state, self.code, self.is_oom_killed = "exited", code, is_oom_killed
            self.ended_at = datetime.now(UTC)
            self.ended.set()

    def take(self, signal):
        self.signals.append(signal)
        if self.state == "paused":  # as Docker does, whatever the signal
            self.state = "running"
        if signal == "9":
            self.end(137)
        elif signal != "1":
            self.end(143)

    def listed(self):
        host = self.body.get("HostConfig", {})
        mounts = [
            (one["Type"], one.get("Source", ""), one["Target"], not one["ReadOnly"])
            for one in host.get("Mounts", ())
        ] + [
            ("bind", *one.split(":")[:2], not one.endswith(":ro"))
            for one in host.get("Binds", ())
        ]
        return {
            "Id": self.id,
            "ImageID": self.image_id,
            "Names": [f"/{self.name}"],
            "Labels": self.body["Labels"],
            "State": self.state,
            "Mounts": [
                dict(zip(("Type", "Source", "Destination", "RW"), one, strict=True))
                for one in mounts
            ],
        }


class FakeCommand:
    """A fake `docker exec` command that echoes its input on stderr until the input ends.

    Its exit code is its last argument, or 137 if the container has exited meanwhile.
    """

    def __init__(self, container, body):
        self.container, self.words, self.code = container, body["Cmd"], None

    async def run(self, request):
        await request.read()
        # Use the socket directly: aiohttp would take the end of the input for a lost client.
        connection = request.transport.get_extra_info("socket").dup()
        request.transport.pause_reading()
        loop = asyncio.get_running_loop()
        with connection:
            await loop.sock_sendall(connection, b"HTTP/1.1 101 UPGRADED\r\n\r\n")
            while data := await loop.sock_recv(connection, 4096):
                frame = struct.pack(">BxxxL", 2, len(data)) + data
                await loop.sock_sendall(connection, frame)
        self.code = 137 if self.container.state == "exited" else int(self.words[-1])
        request.transport.abort()
        return web.Response()


class FakeEngine:
    def __init__(self, path):
        self.path, self.host = path, f"unix://{path}"
        self.images = {"box": {"box:1"}, "pause": {"pause:1"}}
        """The tags of each image, by its id."""
        self.registry = {}
        """Maps a tag to the id of the image that a pull fetches, if that is not the local one."""
        self.networks = {"none": {"Driver": "null"}}
        self.containers = {}
        self.calls = []
        """(verb, container name) of each call that changes a container."""
        self.pulls = []
        self.pull_error = {}
        self.may_pull = asyncio.Event()
        self.may_pull.set()
        self.commands = []
        self.start_count, self.has_live_restore = 0, False
        self.component, self.limits_memory = "Engine", True
        self.before = {}
        """Hooks by verb, each awaited with the container before the call is carried out.

        A hook that returns a text makes the call fail with that message.
        """
        self.is_awake = asyncio.Event()
        """While this event is clear, the daemon accepts connections but answers nothing."""
        self.is_awake.set()
        self._ids = count()
        self._runner = self._listener = None

    async def start(self):
        self.start_count += 1
        server = web.Server(self._answer, handler_cancellation=True)
        self._runner = web.ServerRunner(server, shutdown_timeout=0.01)
        await self._runner.setup()
        loop = asyncio.get_running_loop()
        self._listener = await loop.create_unix_server(server, self.path)

    async def stop(self):
        if self._runner is not None:
            runner, self._runner = self._runner, None
            await close_listener(self._listener)
            await runner.cleanup()

    def add(self, name, body):
        id_ = f"id{next(self._ids)}"
        self.containers[id_] = FakeContainer(id_, name, body)
        self.containers[id_].image_id = self.image_id(body.get("Image"))
        for one in self.containers.values():
            if body.get("HostConfig", {}).get("NetworkMode") == f"container:{one.name}":
                self.containers[id_].network = f"container:{one.id}"
        return self.containers[id_]

    def image_id(self, name):
        found = (id_ for id_, tags in self.images.items() if name in {id_, *tags})
        return next(found, None)

    def running(self, start="web"):
        """Return a running container whose name begins with `start`, or `None`."""
        for one in self.containers.values():
            if one.name.startswith(start) and one.state == "running":
                return one
        return None

    async def _answer(self, request):
        await self.is_awake.wait()
        query = request.query
        match request.path.split("/")[1:]:
            case ["version"]:
                parts = [{"Name": self.component}]
                return web.json_response({"Version": "20.10.24", "Components": parts})
            case ["info"]:
                said = {"LiveRestoreEnabled": self.has_live_restore}
                return web.json_response(said | {"MemoryLimit": self.limits_memory})
            case ["networks", "bridge"]:
                id_ = f"bridge{self.start_count}"
                return web.json_response({"Id": id_, "Driver": "bridge"})
            case ["networks", name] if name in self.networks:
                return web.json_response(self.networks[name])
            case ["images", *_]:
                return await self._about_images(request)
            case ["containers", "json"]:
                wanted = set(json.loads(query.get("filters", "{}")).get("label", ()))
                return web.json_response(
                    [
                        one.listed()
                        for one in self.containers.values()
                        if wanted - one.body["Labels"].keys()
                        <= {f"{k}={v}" for k, v in one.body["Labels"].items()}
                    ]
                )
            case ["containers", "create"]:
                if any(one.name == query["name"] for one in self.containers.values()):
                    return web.json_response({"message": "name in use"}, status=409)
                created = self.add(query["name"], await request.json())
                return web.json_response({"Id": created.id})
            case ["containers", _, "exec"] | ["exec", *_]:
                return await self._about_commands(request)
            case ["containers", id_, *verb] if id_ in self.containers:
                return await self._about(self.containers[id_], "".join(verb), query)
        return web.json_response({"message": "no such thing"}, status=404)

    async def _about_images(self, request):
        def shown(id_):
            return {"Id": id_, "RepoTags": sorted(self.images[id_]) or None}

        name = request.path.removeprefix("/images/").removesuffix("/json")
        if name == "json":
            return web.json_response(list(map(shown, self.images)))
        if name == "create":
            return await self._pull(request)
        if (id_ := self.image_id(name)) is None:
            return web.json_response({"message": "no such image"}, status=404)
        if request.method == "GET":
            return web.json_response(shown(id_))
        self.images[id_].discard(name)
        if name == id_ or not self.images[id_]:
            del self.images[id_]
        return web.json_response([])

    async def _pull(self, request):
        parts = request.query["fromImage"], request.query["tag"]
        login = urlsafe_b64decode(request.headers.get("X-Registry-Auth", "e30="))
        self.pulls.append((*parts, json.loads(login)))
        await self.may_pull.wait()
        if not self.pull_error:
            tag = ":".join(parts)
            id_ = self.registry.get(tag) or self.image_id(tag) or "".join(parts)
            for tags in self.images.values():
                tags.discard(tag)
            self.images.setdefault(id_, set()).add(tag)
        return web.json_response(self.pull_error)

    async def _about_commands(self, request):
        match request.path.split("/")[1:]:
            case ["containers", id_, "exec"] if self.containers[id_].state == "running":
                body = await request.json()
                self.commands.append(FakeCommand(self.containers[id_], body))
                return web.json_response({"Id": len(self.commands) - 1})
            case ["containers", _, "exec"]:
                return web.json_response({"message": "is not running"}, status=409)
            case ["exec", number, "start"]:
                return await self.commands[int(number)].run(request)
            case ["exec", number, "json"]:
                code = self.commands[int(number)].code
                return web.json_response({"Pid": NO_PROCESS, "ExitCode": code})
        raise AssertionError(request.path)

    async def _about(self, one, verb, query):
        if verb in self.before and (refusal := await self.before[verb](one)):
            return web.json_response({"message": refusal}, status=500)
        match verb:
            case "logs":
                return web.Response(body=b"".join(one.frames))
            case "wait":
                await one.ended.wait()
                return web.json_response({})
            case "json":
                state = {"ExitCode": one.code, "OOMKilled": one.is_oom_killed}
                state["FinishedAt"] = one.ended_at.isoformat()
                state["Status"] = one.state
                state["Running"] = one.state in ("running", "paused")
                state["StartedAt"] = str(one.start_count)
                shown = {"State": state, "Config": one.body}
                shown["NetworkSettings"] = {"Networks": {"none": {"IPAddress": ""}}}
                return web.json_response(
                    shown | {"HostConfig": {"NetworkMode": one.network}}
                )
            case "pause" | "unpause" if one.state == "exited":
                return web.json_response({"message": "is not running"}, status=409)
            case "start" | "unpause":
                one.state = "running"
            case "pause":
                one.state = "paused"
            case "kill":
                one.take(query.get("signal", "9"))
            case "stop":
                one.end(143)
            case "":
                del self.containers[one.id]
        self.calls.append((verb or "remove", one.name.partition("-")[0]))
        return web.Response(status=204)
