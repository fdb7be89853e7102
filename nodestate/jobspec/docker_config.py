"""Reads the `config` of a Docker task for nodestate's agent, and finds the features it needs.

Some options, such as `privileged`, need a feature that the node's operator has to switch on.
Servers read the config as it was submitted, to place the task. The agent reads it again with `${…}`
filled in, and that reading decides what the container gets.
"""

import posixpath
import re
from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal

import msgspec

DOCKER: Final = "docker"
PRIVILEGED: Final = "docker.privileged"
HOST_BINDS: Final = "docker.volumes"
DEVICE: Final = "docker.device."
LOG_DRIVER: Final = "docker.log_driver."
RUNTIME: Final = "docker.runtime."
"""`DEVICE`, `LOG_DRIVER` and `RUNTIME` are prefixes of features. Each is followed by a name that
the node's operator has listed."""
OPTION: Final = "docker.option."
JSON_FILE: Final = "json-file"
DEPTH_MAX: Final = 8

DEFAULT_CAPABILITIES: Final = frozenset({
    "audit_write", "chown", "dac_override", "fowner", "fsetid", "kill", "mknod",
    "net_bind_service", "setfcap", "setgid", "setpcap", "setuid", "sys_chroot",
})  # fmt: skip
"""Nomad's default capabilities: Docker's defaults without `net_raw`."""
FURTHER_CAPABILITIES: Final = frozenset({
    "audit_control", "audit_read", "block_suspend", "bpf", "checkpoint_restore",
    "dac_read_search", "ipc_lock", "ipc_owner", "lease", "linux_immutable", "mac_admin",
    "mac_override", "net_admin", "net_broadcast", "net_raw", "perfmon", "sys_admin",
    "sys_boot", "sys_module", "sys_nice", "sys_pacct", "sys_ptrace", "sys_rawio",
    "sys_resource", "sys_time", "sys_tty_config", "syslog", "wake_alarm",
})  # fmt: skip
ALL: Final = "all"

_SINGLE_BLOCKS: Final = frozenset({
    "auth", "labels", "port_map", "sysctl", "ulimit", "bind_options", "tmpfs_options",
    "volume_options", "driver_config", "options", "logging", "config",
})  # fmt: skip
"""The blocks that are read as one object. HCL gives each as a list of objects, and JSON may give
one object."""
_NO_NEW_PRIVILEGES: Final = re.compile(r"no-new-privileges([=:]true)?")
_SECCOMP_FILE: Final = re.compile(r"seccomp[=:](?!unconfined\Z)")


class _Block(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class Auth(_Block, frozen=True):
    """The login at an image's registry."""

    username: str = ""
    password: str = ""
    email: str = ""
    server_address: str = ""


class _BindOptions(_Block, frozen=True):
    propagation: str = ""


class _TmpfsOptions(_Block, frozen=True):
    size: int = 0
    mode: int = 0


class _VolumeDriver(_Block, frozen=True):
    name: str = ""
    options: dict[str, str] = {}


class _VolumeOptions(_Block, frozen=True):
    no_copy: bool = False
    labels: dict[str, str] = {}
    driver_config: _VolumeDriver = msgspec.field(default_factory=_VolumeDriver)


class Mount(_Block, frozen=True):
    """A `mount` block."""

    target: str
    type: Literal["bind", "tmpfs", "volume"] = "volume"
    source: str = ""
    readonly: bool = False
    bind_options: _BindOptions = _BindOptions()
    tmpfs_options: _TmpfsOptions = _TmpfsOptions()
    volume_options: _VolumeOptions = msgspec.field(default_factory=_VolumeOptions)


class _Device(_Block, frozen=True):
    host_path: str
    container_path: str = ""
    cgroup_permissions: Annotated[str, msgspec.Meta(pattern=r"\A[rwm]{0,3}\Z")] = ""


class _Logging(_Block, frozen=True):
    type: str = ""
    driver: str = ""
    config: dict[str, str] = {}

    @property
    def name(self) -> str:
        return self.type or self.driver or JSON_FILE


class DockerConfig(_Block, frozen=True):
    """The Docker options that nodestate's agent supports, with Nomad's names and meanings."""

    image: str
    auth: Auth | None = None
    auth_soft_fail: bool = False
    """Has no effect: it concerns credential helpers, and the agent uses none."""
    force_pull: bool = False
    image_pull_timeout: str = "5m"
    command: str = ""
    args: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] = ()
    work_dir: str = ""
    init: bool = False
    interactive: bool = False
    runtime: str = ""
    logging: _Logging = msgspec.field(default_factory=_Logging)
    labels: dict[str, str] = {}
    network_mode: str = ""
    ports: tuple[str, ...] = ()
    port_map: dict[str, int] = {}
    hostname: str = ""
    dns_servers: tuple[str, ...] = ()
    dns_search_domains: tuple[str, ...] = ()
    dns_options: tuple[str, ...] = ()
    extra_hosts: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    mount: tuple[Mount, ...] = ()
    mounts: tuple[Mount, ...] = ()
    readonly_rootfs: bool = False
    privileged: bool = False
    cap_add: tuple[str, ...] = ()
    cap_drop: tuple[str, ...] = ()
    security_opt: tuple[str, ...] = ()
    devices: tuple[_Device, ...] = ()
    ipc_mode: str = ""
    pid_mode: str = ""
    userns_mode: str = ""
    uts_mode: str = ""
    group_add: tuple[str, ...] = ()
    sysctl: dict[str, str] = {}
    ulimit: dict[str, str] = {}
    pids_limit: int = 0
    shm_size: int = 0
    cpu_hard_limit: bool = False


OPTIONS: Final = frozenset(DockerConfig.__struct_fields__)
FIRST_OPTIONS: Final = frozenset({
    "args", "auth", "auth_soft_fail", "cap_add", "cap_drop", "command",
    "cpu_hard_limit", "devices", "dns_options", "dns_search_domains", "dns_servers",
    "entrypoint", "extra_hosts", "force_pull", "group_add", "hostname", "image",
    "image_pull_timeout", "init", "interactive", "ipc_mode", "labels", "logging",
    "mount", "mounts", "network_mode", "pid_mode", "pids_limit", "port_map", "ports",
    "privileged", "readonly_rootfs", "runtime", "security_opt", "shm_size", "sysctl",
    "ulimit", "userns_mode", "uts_mode", "volumes", "work_dir",
})  # fmt: skip
"""The options that every agent has, and so does not list. Never add to this set: any other option
is a feature, which an agent has to list."""


def read_config(config: object) -> DockerConfig:
    """Read a config; raises `msgspec.ValidationError`."""
    return msgspec.convert(_as_texts(config or {}, 0), DockerConfig, strict=False)


def _as_texts(value: object, depth: int) -> object:
    """Turn every scalar into a string, because Nomad treats `8080` and `"8080"` alike."""
    if depth > DEPTH_MAX:
        raise msgspec.ValidationError(f"nested deeper than {DEPTH_MAX} levels")
    if isinstance(value, list):
        return [_as_texts(one, depth + 1) for one in value]
    if isinstance(value, dict):
        return {
            key: _as_texts(_merged(one) if key in _SINGLE_BLOCKS else one, depth + 1)
            for key, one in value.items()
            if one is not None
        }
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(value)


def _merged(blocks: object) -> object:
    if isinstance(blocks, list) and all(isinstance(one, dict) for one in blocks):
        return {key: value for one in blocks for key, value in one.items()}
    return blocks


def needs_of(config: Any, task_name: str) -> Iterator[tuple[str, str]]:
    """Yield each agent feature that a submitted config needs, with the part that needs it.

    If the config cannot be read, only the features for its newer or unknown options are yielded:
    the task will fail on its node, with the reason.
    """
    if not isinstance(config, dict):
        return
    for key in sorted(config.keys() - FIRST_OPTIONS):
        yield OPTION + key, f'the Docker option "{key}"'
    try:
        known = read_config({key: config[key] for key in config.keys() & OPTIONS})
    except msgspec.ValidationError:
        return
    yield from consents_for(known, task_name)


def consents_for(config: DockerConfig, task_name: str) -> Iterator[tuple[str, str]]:
    """Yield each feature that the node's operator must switch on for this config, and why."""
    yield from _privileges(config)
    for device in config.devices:
        yield DEVICE + device.host_path, f'the device "{device.host_path}"'
    if config.runtime:
        yield RUNTIME + config.runtime, f'the runtime "{config.runtime}"'
    # Other log drivers make the daemon read files and open sockets that the job names.
    if (name := config.logging.name) != JSON_FILE:
        yield LOG_DRIVER + name, f'the log driver "{name}"'
    for name in map(capability, config.cap_add):
        if name not in DEFAULT_CAPABILITIES:
            yield capability_feature(name), f'the capability "{name}"'
    sources = [one.partition(":")[0] for one in config.volumes]
    for mount in (*config.mount, *config.mounts):
        if mount.type == "volume":
            yield HOST_BINDS, "a mount of a Docker volume"
        elif mount.type == "bind":
            sources.append(mount.source)
    for source in sources:
        # The allocation's directory itself, and its entries that begin with a dot, belong to the
        # agent. So they count as outside the allocation.
        path = posixpath.normpath(posixpath.join(task_name, source))
        if path.startswith(("/", ".")) or source.startswith("${"):
            yield HOST_BINDS, f'a bind of "{source}", outside its allocation'


def _privileges(config: DockerConfig) -> Iterator[tuple[str, str]]:
    if config.privileged:
        yield PRIVILEGED, "a privileged container"
    shared = {
        "ipc_mode": config.ipc_mode not in ("", "none", "private", "shareable"),
        "pid_mode": config.pid_mode,
        "userns_mode": config.userns_mode,
        "uts_mode": config.uts_mode,
    }
    for name in filter(shared.get, shared):
        yield PRIVILEGED, f"a namespace that is shared by {name}"
    for option in config.security_opt:
        if _SECCOMP_FILE.match(option):  # Nomad reads any path of the node for it
            yield "docker.seccomp_file", "a seccomp profile from a file"
        elif not _NO_NEW_PRIVILEGES.fullmatch(option):
            yield PRIVILEGED, f'the security_opt "{option}"'


def capability(name: str) -> str:
    return name.lower().removeprefix("cap_")


def capability_feature(name: str) -> str:
    return f"docker.cap.{name}"
