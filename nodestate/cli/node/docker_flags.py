"""The flags of `node agent` for Docker and host volumes."""

import os
import re
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from nodestate.agents.host.drivers.docker.engine import host_of
from nodestate.agents.host.drivers.docker.plan import split_image
from nodestate.agents.host.facts import DockerSpec
from nodestate.agents.host.launch import LaunchError
from nodestate.cli.flags import Flag, duration, key_values, switch
from nodestate.cli.session import Session
from nodestate.errors import ConfigError
from nodestate.jobspec.docker_config import (
    ALL,
    DEFAULT_CAPABILITIES,
    DEVICE,
    FURTHER_CAPABILITIES,
    HOST_BINDS,
    LOG_DRIVER,
    PRIVILEGED,
    RUNTIME,
    capability,
    capability_feature,
)
from nodestate.model.node import HostVolume
from nodestate.model.text import parse_duration_ns

INFRA_IMAGE: Final = "registry.k8s.io/pause:3.10"
LISTED_MAX: Final = 8
"""The maximum number of values that each flag in `_LISTS` takes.

Each value becomes a feature of the node, and a node may have at most `FEATURES_MAX` features.
"""

_NAME: Final = r"\w[\w./:-]{0,99}"
_LISTS: Final = {
    "devices": (DEVICE, "absolute paths", r"/[\w./:@+-]{1,199}"),
    "log-drivers": (LOG_DRIVER, "names", _NAME),
    "runtimes": (RUNTIME, "names", _NAME),
}
"""The `-docker-allow-…` flags that take a list, keyed by the end of the flag's name.

Each has the prefix of the features that it adds, a noun for its values, and their pattern.
"""


VOLUME_SILENCE_S: Final = 2.0

DOCKER_FLAGS: Final = [
    switch("docker", "run docker tasks, with the daemon at DOCKER_HOST"),
    Flag(
        "docker-infra-image",
        "<image>",
        "image of the container that holds a bridge network",
        default=INFRA_IMAGE,
    ),
    duration(
        "docker-image-delay",
        "remove an image that the agent has pulled this long after its last use, or never",
        default="3m",
    ),
    switch(
        "docker-allow-privileged",
        "let jobs run privileged containers, or share the node's namespaces",
    ),
    switch("docker-allow-volumes", "let jobs mount any path or Docker volume"),
    Flag(
        "docker-allow-caps",
        "<names>",
        "further capabilities that jobs may add, with commas, or all; with net_raw or all, every container has net_raw",
        default="",
        may_be_empty=True,
    ),
    *(
        Flag(
            f"docker-allow-{kind}",
            f"<{noun.split()[-1]}>",
            f"{kind.replace('-', ' ')} that jobs may use, with commas",
            default="",
            may_be_empty=True,
        )
        for kind, (_, noun, _) in _LISTS.items()
    ),
    key_values("host-volume", "a host volume, as NAME=PATH or NAME=PATH:ro"),
]


def read_docker(session: Session) -> DockerSpec | None:
    args = session.args
    names = {capability(one.strip()) for one in args.docker_allow_caps.split(",")}
    names -= {"", *DEFAULT_CAPABILITIES}
    if unknown := sorted(names - {ALL, *FURTHER_CAPABILITIES}):
        raise session.refuse(
            f'-docker-allow-caps: "{unknown[0]}" is not a Linux capability'
        )
    if ALL in names:
        names |= FURTHER_CAPABILITIES
    consents = {*map(capability_feature, names), *_listed_consents(session)}
    if args.docker_allow_privileged:
        consents.add(PRIVILEGED)
    if args.docker_allow_volumes:
        consents.add(HOST_BINDS)
    if not args.docker:
        if consents:
            raise session.refuse("the flags -docker-allow-… need -docker")
        return None
    try:
        split_image(args.docker_infra_image)
        host = host_of(session.environment)
    except LaunchError as error:
        raise session.refuse(f"-docker-infra-image: {error}") from None
    except ConfigError as error:
        raise session.refuse(str(error)) from None
    return DockerSpec(
        host=host,
        infra_image=args.docker_infra_image,
        consents=frozenset(consents),
        image_delay_s=_image_delay_s(session),
    )


def _image_delay_s(session: Session) -> float | None:
    text = session.args.docker_image_delay
    if text == "never":
        return None
    with suppress(ValueError):
        if (delay_ns := parse_duration_ns(text)) >= 0:
            return delay_ns / 1e9
    raise session.refuse(
        f'-docker-image-delay takes a duration such as 3m, or never, not "{text}"'
    )


def _listed_consents(session: Session) -> Iterator[str]:
    for kind, (beginning, noun, form) in _LISTS.items():
        text = getattr(session.args, f"docker_allow_{kind.replace('-', '_')}")
        listed = {one.strip() for one in text.split(",")} - {""}
        if len(listed) > LISTED_MAX:
            raise session.refuse(f"-docker-allow-{kind}: more than {LISTED_MAX} {noun}")
        for one in sorted(listed):
            if not re.fullmatch(form, one, re.ASCII):
                raise session.refuse(f'-docker-allow-{kind} takes {noun}, not "{one}"')
            yield beginning + one


def _exists(session: Session, name: str, path: str) -> bool:
    """Say whether a host volume's path exists.

    If the check hangs, as on a mount whose file server is gone, a message tells the user so.
    """
    text = (
        f'Waiting for -host-volume {name}: "{path}" does not answer; is its mount hung?'
    )
    telling = threading.Timer(VOLUME_SILENCE_S, session.console.error, [text])
    telling.start()
    try:
        return os.access(path, os.F_OK)
    finally:
        telling.cancel()
        telling.join()


def read_host_volumes(session: Session) -> tuple[HostVolume, ...]:
    volumes: dict[str, HostVolume] = {}
    for name, text in session.args.host_volume:
        path = text.removesuffix(":ro")
        if not re.fullmatch(r"[\w.-]+", name) or name in volumes:
            raise session.refuse(
                f'-host-volume: "{name}" is given twice, or has other characters '
                "than letters, digits and . _ -"
            )
        if not (Path(path).is_absolute() and _exists(session, name, path)):
            raise session.refuse(
                f'-host-volume {name}: "{path}" is not an absolute path that exists'
            )
        volumes[name] = HostVolume(name=name, path=path, read_only=path != text)
    return tuple(volumes.values())
