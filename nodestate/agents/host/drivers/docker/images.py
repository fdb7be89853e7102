"""Pulls images, and removes those that this agent has pulled once nothing uses them.

When in doubt, an image stays: an image that the agent's `images.json` does not list is taken to be
somebody else's.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import structlog

from nodestate.agents.host.directory import replace_file
from nodestate.agents.host.drivers.docker.engine import Engine, EngineError
from nodestate.agents.host.drivers.docker.plan import split_image
from nodestate.agents.host.drivers.interface import StartRequest, TemporaryLaunchError
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.threads import WRITERS
from nodestate.clock import Clock
from nodestate.jobspec.docker_config import DockerConfig
from nodestate.model.text import parse_duration_ns

log = structlog.get_logger()


class _Saved(msgspec.Struct):
    pulled: dict[str, set[str]] = {}
    """The images that this agent has pulled: for each image id, the tags that the pull added."""
    used: dict[str, dict[str, str]] = {}
    """The ids of the images in use, by allocation id and image reference. Docker's containers would
    not show every use, since a task has no container while it restarts."""


class Images:
    """Pulls the images for this node's tasks, tracks their use, and removes unused ones."""

    def __init__(self, engine: Engine, path: Path, clock: Clock) -> None:
        self._engine = engine
        self._path = path
        self._clock = clock
        self._saved = _Saved()
        with suppress(OSError, msgspec.DecodeError, UnicodeError):
            self._saved = msgspec.json.decode(path.read_bytes(), type=_Saved)
        self._idle_since_s: dict[str, float] = {}
        self._removing = asyncio.Lock()
        self._saving = asyncio.Lock()

    def allocation_ids(self) -> set[str]:
        return set(self._saved.used)

    async def release(self, allocation_id: str) -> None:
        if self._saved.used.pop(allocation_id, None):
            await self._save()

    async def get(self, start: StartRequest, config: DockerConfig) -> str:
        """Pull a task's image if necessary, and return its reference.

        As in Nomad, an image with the tag `latest` is always pulled.
        """
        name, tag = split_image(config.image)
        reference = f"{name}{'@' if ':' in tag else ':'}{tag}"
        try:
            wait_s_max = parse_duration_ns(config.image_pull_timeout) / 1e9
        except ValueError as error:
            raise LaunchError(f"image_pull_timeout: {error}") from None
        image = await self._use(start, reference)
        if image and not config.force_pull and tag != "latest":
            return reference
        start.note("Downloading image")
        pulled, foreign = self._saved.pulled, set[str]()
        for one in await self._engine.call("GET", "/images/json", all="1"):
            own = {one["Id"], *pulled[one["Id"]]} if one["Id"] in pulled else set()
            foreign |= {one["Id"], *_tags(one)} - own
        try:
            await self._engine.pull(name, tag, config.auth, wait_s_max)
        except EngineError as error:
            text = str(error)
            if config.auth and config.auth.password:  # a registry may quote it
                text = text.replace(config.auth.password, "<redacted>")
            raise TemporaryLaunchError(
                f"Failed to pull `{reference}`: {text}"
            ) from None
        image = await self._use(start, reference)
        if image and image["Id"] not in foreign:
            pulled.setdefault(image["Id"], set()).update(_tags(image) - foreign)
            await self._save()
        return reference

    async def collect(self, delay_s: float) -> None:
        """Remove the images that this agent has pulled, and that have been unused for `delay_s`.

        An image that cannot be removed yet is tried again after another `delay_s`.
        """
        for id_ in list(self._saved.pulled):
            async with self._removing:
                if any(id_ in one.values() for one in self._saved.used.values()):
                    continue
                now_s = self._clock.monotonic_s()
                if now_s - self._idle_since_s.setdefault(id_, now_s) < delay_s:
                    continue
                del self._idle_since_s[id_]
                try:
                    await self._remove(id_)
                except EngineError as error:
                    log.warning("image not removed", image=id_, error=str(error))

    async def _use(self, start: StartRequest, reference: str) -> Any:
        """Return Docker's description of an image or `None`; keep the image until `release`."""
        async with self._removing:
            image = await self._engine.call_if_there("GET", f"/images/{reference}/json")
        if image:
            used = self._saved.used.setdefault(start.assignment.id, {})
            used[reference] = image["Id"]
            self._idle_since_s.pop(image["Id"], None)
            await self._save()
        return image

    async def _remove(self, id_: str) -> None:
        if image := await self._engine.call_if_there("GET", f"/images/{id_}/json"):
            if _tags(image) - self._saved.pulled[id_]:
                return
            # Check for containers first: Docker would remove all but the last tag of an image in
            # use.
            containers = await self._engine.call("GET", "/containers/json", all="1")
            if any(one["ImageID"] == id_ for one in containers):
                return
            for name in (*_tags(image), id_):
                await self._engine.call_if_there("DELETE", f"/images/{name}")
            log.info("image removed", image=id_, tags=sorted(_tags(image)))
        del self._saved.pulled[id_]
        await self._save()

    async def _save(self) -> None:
        with suppress(OSError):  # a full disk must fail no start
            async with self._saving:
                content = msgspec.json.encode(self._saved)
                await WRITERS.finish(replace_file, self._path, content)


def _tags(image: dict[str, Any]) -> set[str]:
    return set(image["RepoTags"] or ())
