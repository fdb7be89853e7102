"""Builds the requests with which Docker creates a task's container and its group's network.

A task that asks for something invalid or forbidden causes a `LaunchError`.
"""

import math
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from nodestate.agents.environment import (
    CUDA_DEVICES,
    NOT_IN_A_NAME,
    interpolate,
    node_variables,
    nvidia_gpus,
    ports_of,
)
from nodestate.agents.host.drivers.interface import StartRequest, TemporaryLaunchError
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.tree import SECRETS, SHARED
from nodestate.jobspec.blocks import SELINUX_LABELS, JobBlocks
from nodestate.jobspec.docker_config import (
    ALL,
    DOCKER,
    JSON_FILE,
    DockerConfig,
    Mount,
    capability,
    capability_feature,
    consents_for,
    read_config,
)
from nodestate.jobspec.features import features_of
from nodestate.jobspec.interpolation import filled_config
from nodestate.model.allocation import AllocatedPort, AllocatedResources, AllocatedTask
from nodestate.model.job import Job
from nodestate.model.node import DNSConfig, NetworkResource

ALLOCATION_LABEL: Final = "com.hashicorp.nomad.alloc_id"
"""The label that Nomad sets, by which log shippers and monitors know an allocation's containers."""
CPU_PERIOD_US: Final = 100_000
CPU_QUOTA_US_MIN: Final = 1000
CPU_SHARES_MIN: Final = 2
CPU_SHARES_MAX: Final = 1 << 18
KEPT_OUTPUT: Final = {"max-file": "2", "max-size": "20m"}
"""How much of a task's output Docker keeps. A reader that falls a whole file behind loses lines;
with Nomad's 2 MB files, one burst of output is enough for that."""

_IMAGE: Final = re.compile(
    r"(?P<name>(?:\w[\w.-]*(?::\d+)?/)?\w[\w.-]*(?:/\w[\w.-]*)*)"
    r"(?::(?P<tag>\w[\w.-]*))?(?:@(?P<digest>\w+:\w+))?",
    re.ASCII,
)
_ULIMIT: Final = re.compile(r"(-?\d{1,19})(?::(-?\d{1,19}))?", re.ASCII)
_WITHOUT_OWN_PORTS: Final = ("", "none", "container")
_PROPAGATIONS: Final = {"host-to-task": "rslave", "bidirectional": "rshared"}

Body = dict[str, Any]


def config_of(start: StartRequest) -> DockerConfig:
    """Return a task's config with its variables filled in.

    Raises `LaunchError` if the config is invalid, or needs a feature that the node does not allow.
    """
    try:
        config = _read(start.task.config, start)
    except msgspec.ValidationError as error:
        raise LaunchError(f"config: {error}") from None
    features = features_of(start.node["Attributes"])
    for feature, cause in consents_for(config, start.task.name):
        if feature not in features:
            raise LaunchError(f'this node does not allow {cause} (feature "{feature}")')
    return config


def split_image(image: str) -> tuple[str, str]:
    """Return the name of an image, and its digest or tag."""
    found = _IMAGE.fullmatch(image.removeprefix("https://"))
    if found is None:
        raise LaunchError("image is not of the form [REGISTRY/]NAME[:TAG][@DIGEST]")
    return found["name"], found["digest"] or found["tag"] or "latest"


def shared_network(start: StartRequest) -> NetworkResource | None:
    """Return the group's network, if its tasks share one that is not the node's."""
    network = _group_network(start)
    return network if network.mode in ("bridge", "none") else None


def plan_network(start: StartRequest, network: NetworkResource) -> Body:
    """Return the request body for creating the container that holds a group's shared network.

    The containers of the group's tasks get that container's `/etc/hosts`.
    """
    fill, hosts = _filler(start), list[str]()
    ports = ports_of(start.assignment, None) if network.mode == "bridge" else []
    for task in start.assignment.group.tasks if start.assignment.group else ():
        if task.driver == DOCKER:
            with suppress(msgspec.ValidationError):  # that task's own start says so
                config = _read(task.config, start)
                hosts += config.extra_hosts
                # A task on a network of its own needs its ports for itself.
                if config.network_mode.partition(":")[0] not in _WITHOUT_OWN_PORTS:
                    ports = [one for one in ports if one.label not in config.ports]
    exposed, bindings = _published(ports)
    return {
        "Hostname": fill(network.hostname),
        "ExposedPorts": exposed,
        "StopSignal": "SIGKILL",
        "HostConfig": {
            "NetworkMode": network.mode,
            "PortBindings": bindings,
            "ExtraHosts": list(dict.fromkeys(hosts)),
            **_resolver(network.dns or DNSConfig(), fill),
        },
    }


def plan_container(start: StartRequest, config: DockerConfig, holder: str) -> Body:
    """Return the body that creates a task's container.

    `holder` is the name of the container that holds the group's shared network, or empty.
    """
    environment = start.launch["environment"] | {
        NOT_IN_A_NAME.sub("_", f"NOMAD_PORT_{label}"): str(number)
        for label, number in config.port_map.items()
    }
    added = sorted(set(map(capability, config.cap_add)))
    dropped = set(map(capability, config.cap_drop))
    is_allowed = capability_feature("net_raw") in features_of(start.node["Attributes"])
    if not is_allowed and ALL not in dropped:
        dropped.add("net_raw")
    logging = config.logging
    kept = KEPT_OUTPUT if logging.name == JSON_FILE else {}
    volumes = list(_host_volumes(start))
    host: Body = {
        **_limits(start, config),
        "Init": config.init,
        "Privileged": config.privileged,
        "CapAdd": [one.upper() for one in added],
        "CapDrop": [one.upper() for one in sorted(dropped)],
        "SecurityOpt": config.security_opt,
        "Devices": [
            {
                "PathOnHost": one.host_path,
                "PathInContainer": one.container_path or one.host_path,
                "CgroupPermissions": one.cgroup_permissions or "rwm",
            }
            for one in config.devices
        ],
        "IpcMode": config.ipc_mode,
        "PidMode": config.pid_mode,
        "UsernsMode": config.userns_mode,
        "UTSMode": config.uts_mode,
        "Runtime": config.runtime,
        "GroupAdd": config.group_add,
        "Sysctls": config.sysctl,
        "ReadonlyRootfs": config.readonly_rootfs,
        "Binds": [_bind(start, one) for one in config.volumes]
        + [_labelled(mount, label) for mount, label in volumes if label],
        "Mounts": [*_mounts(start, config), *(x for x, label in volumes if not label)],
        "LogConfig": {"Type": logging.name, "Config": kept | logging.config},
        "Dns": config.dns_servers,
        "DnsSearch": config.dns_search_domains,
        "DnsOptions": config.dns_options,
    }
    if gpus := nvidia_gpus(start.assignment, start.task):
        host["DeviceRequests"] = [
            {"Driver": "nvidia", "DeviceIDs": gpus, "Capabilities": [["gpu"]]}
        ]
        # The container has only these GPUs, numbered from 0, so the node's numbers would hide them.
        # A privileged container has all of the node's GPUs.
        if not config.privileged:
            environment[CUDA_DEVICES] = ",".join(map(str, range(len(gpus))))
    exposed: Body = {}
    if holder and not config.network_mode:
        host["NetworkMode"] = f"container:{holder}"
    else:
        exposed, host["PortBindings"] = _published(_own_ports(start, config))
        host |= {"NetworkMode": config.network_mode, "ExtraHosts": config.extra_hosts}
        host |= _resolver(_group_network(start).dns or DNSConfig(), _filler(start))
    return {
        "Cmd": [*filter(None, [config.command]), *config.args] or None,
        "Entrypoint": config.entrypoint or None,
        "Env": [f"{name}={text}" for name, text in environment.items()],
        "User": start.task.user,
        "WorkingDir": config.work_dir,
        "Hostname": config.hostname,
        "OpenStdin": config.interactive,
        "Labels": config.labels,
        "ExposedPorts": exposed,
        "StopSignal": start.task.kill_signal.upper(),
        "StopTimeout": math.ceil(start.launch["kill_timeout_s"]),
        "HostConfig": host,
    }


def bound_paths(body: Body) -> list[Path]:
    """Return the node's paths that are bind-mounted into a planned container."""
    host = body["HostConfig"]
    return [
        *(Path(one.partition(":")[0]) for one in host["Binds"]),
        *(Path(one["Source"]) for one in host["Mounts"] if one["Type"] == "bind"),
    ]


def _of_node(start: StartRequest) -> dict[str, str]:
    return node_variables(start.assignment, start.node, start.launch.get("secrets", {}))


def _read(config: object, start: StartRequest) -> DockerConfig:
    environment = start.launch["environment"]
    return read_config(filled_config(config, environment, _of_node(start)))


def _filler(start: StartRequest) -> Callable[[str], str]:
    return partial(interpolate, variables=start.launch["environment"] | _of_node(start))


def _group_network(start: StartRequest) -> NetworkResource:
    group = start.assignment.group
    return group.networks[0] if group and group.networks else NetworkResource()


def _resolver(dns: DNSConfig, fill: Callable[[str], str]) -> Body:
    given = {"Dns": dns.servers, "DnsSearch": dns.searches, "DnsOptions": dns.options}
    return {key: list(map(fill, texts)) for key, texts in given.items() if texts}


def _own_ports(start: StartRequest, config: DockerConfig) -> Iterator[AllocatedPort]:
    """Yield the group's ports that `config.ports` names, and those of the task's own network."""
    of_group = ports_of(start.assignment, None)
    by_label = {one.label: one for one in ports_of(start.assignment, start.task)}
    for label in config.ports:
        if label not in by_label:
            raise LaunchError(f'Port "{label}" not found, check network block')
    own = by_label.keys() - {one.label for one in of_group}
    if unmapped := sorted(config.port_map.keys() - own):
        raise LaunchError(
            f'port_map: the task\'s own network has no port "{unmapped[0]}"; '
            "for a port of the group use ports"
        )
    for label, port in by_label.items():
        if label in own or label in config.ports:
            yield msgspec.structs.replace(port, to=config.port_map.get(label, port.to))


def _published(ports: Iterable[AllocatedPort]) -> tuple[Body, Body]:
    bindings: dict[str, list[Body]] = {}
    for port in ports:
        for protocol in ("tcp", "udp"):
            inner = f"{port.to if port.to > 0 else port.value}/{protocol}"
            outer = {"HostIp": port.host_ip, "HostPort": str(port.value)}
            bindings.setdefault(inner, []).append(outer)
    return {inner: {} for inner in bindings}, bindings


def _limits(start: StartRequest, config: DockerConfig) -> Body:
    resources = start.assignment.allocated_resources or AllocatedResources()
    own = resources.tasks.get(start.task.name, AllocatedTask())
    soft, hard = own.memory.memory_mb << 20, own.memory.memory_max_mb << 20
    limits: Body = {
        "Memory": max(soft, hard),
        "MemorySwap": max(soft, hard),  # memory and swap together: no swap
        "MemoryReservation": soft if hard > soft else 0,
        "CpuShares": min(max(own.cpu.cpu_shares, CPU_SHARES_MIN), CPU_SHARES_MAX),
        "PidsLimit": config.pids_limit or None,
        "ShmSize": config.shm_size,
        "Ulimits": [],
    }
    for name, text in config.ulimit.items():
        if (found := _ULIMIT.fullmatch(text)) is None:
            raise LaunchError(f'ulimit "{name}" is neither LIMIT nor SOFT:HARD')
        limits["Ulimits"].append(
            {"Name": name, "Soft": int(found[1]), "Hard": int(found[2] or found[1])}
        )
    if config.cpu_hard_limit:
        attributes = start.node["Attributes"]
        share = own.cpu.cpu_shares / int(attributes["cpu.totalcompute"])
        quota_us = round(share * int(attributes["cpu.numcores"]) * CPU_PERIOD_US)
        limits["CpuPeriod"] = CPU_PERIOD_US
        limits["CpuQuota"] = max(quota_us, CPU_QUOTA_US_MIN)
    return limits


def _on_node(start: StartRequest, source: str) -> str:
    return os.path.normpath(Path(start.launch["directory"], source))


def _bind(start: StartRequest, volume: str) -> str:
    source, _, rest = volume.partition(":")
    path = _on_node(start, source)
    # Docker would cut the path at a colon of the task's name, and bind another.
    if not (source and rest) or ":" in path:
        raise LaunchError(f'volume "{volume}" is not SOURCE:TARGET[:OPTIONS]')
    return f"{path}:{rest}"


def _mounts(start: StartRequest, config: DockerConfig) -> Iterator[Body]:
    for source in (f"../{SHARED}", "local", SECRETS):
        yield _mount(start, Mount(f"/{source.removeprefix('../')}", "bind", source))
    for mount in (*config.mount, *config.mounts):
        yield _mount(start, mount)


def _host_volumes(start: StartRequest) -> Iterator[tuple[Body, str]]:
    """Yield the mount of each `volume_mount`, and its SELinux label."""
    job, group = start.assignment.job, start.assignment.group
    assert job is not None
    assert group is not None
    view = JobBlocks(Job(name=job.name, namespace=start.assignment.namespace))
    for asked in view.of(group, start.task).volume_mounts:
        request = (group.volumes or {}).get(asked.volume)
        volume = request and start.node["HostVolumes"].get(request.source)
        if not (request and volume):
            raise LaunchError(f'volume "{asked.volume}" is no host volume of this node')
        mount = {
            "Type": "bind",
            "Source": volume["Path"],
            "Target": _filler(start)(asked.destination),
            "ReadOnly": volume["ReadOnly"] or request.read_only or asked.read_only,
            "BindOptions": {
                "Propagation": _PROPAGATIONS.get(asked.propagation_mode, "rprivate")
            },
        }
        yield (
            mount,
            asked.selinux_label if asked.selinux_label in SELINUX_LABELS else "",
        )


def _labelled(mount: Body, label: str) -> str:
    """Return a mount as an entry of `Binds`, the only form that takes an SELinux label."""
    source, target = mount["Source"], mount["Target"]
    if ":" in source + target:
        raise LaunchError(
            "a volume_mount with selinux_label cannot have a colon in a path"
        )
    # For an entry of `Binds`, Docker would create a missing directory, and the task would start
    # without its data.
    if not Path(source).exists():
        raise TemporaryLaunchError(f"the host volume {source} does not exist")
    access = "ro" if mount["ReadOnly"] else "rw"
    return f"{source}:{target}:{access},{mount['BindOptions']['Propagation']},{label}"


def _mount(start: StartRequest, mount: Mount) -> Body:
    body: Body = {
        "Type": mount.type,
        "Target": mount.target,
        "ReadOnly": mount.readonly,
    }
    match mount.type:
        case "bind":
            body["Source"] = _on_node(start, mount.source)
            body["BindOptions"] = {"Propagation": mount.bind_options.propagation}
        case "tmpfs":
            tmpfs = mount.tmpfs_options
            body["TmpfsOptions"] = {"SizeBytes": tmpfs.size, "Mode": tmpfs.mode}
        case "volume":
            options, driver = mount.volume_options, mount.volume_options.driver_config
            body["Source"] = mount.source
            body["VolumeOptions"] = {
                "NoCopy": options.no_copy,
                "Labels": options.labels,
                "DriverConfig": {"Name": driver.name, "Options": driver.options},
            }
    return body
