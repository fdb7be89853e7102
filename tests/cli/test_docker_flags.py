"""Tests how the flags for Docker and host volumes become the agent's settings."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nodestate.cli.node.docker_flags import read_docker, read_host_volumes
from nodestate.model.node import HostVolume
from tests.cli.test_joining import typed


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("-docker-allow-privileged", "need -docker"),
        ("-docker -docker-allow-caps net_admin,fly", '"fly" is not a Linux capability'),
        ("-docker-allow-runtimes runsc", "need -docker"),
        ("-docker -docker-allow-devices all", 'absolute paths, not "all"'),
        ("-docker -docker-allow-log-drivers a,b,c,d,e,f,g,h,i", "more than 8 names"),
        ("-docker -docker-infra-image=", "-docker-infra-image"),
        ("-docker -docker-image-delay=-1m", 'or never, not "-1m"'),
        ("-docker -docker-image-delay=off", 'or never, not "off"'),
        ("-host-volume a=relative", "not an absolute path that exists"),
        ("-host-volume a=/no/such:ro", "not an absolute path that exists"),
        ("-host-volume a=/ -host-volume a=/", "given twice"),
    ],
)
async def test_a_bad_flag_is_refused_and_leaves_no_directory(tmp_path, flags, said):
    line = f"node agent -data-dir {tmp_path}/node -address http://127.0.0.1:0 {flags}"

    ran = await typed(line, DOCKER_HOST=f"unix://{tmp_path}/none")

    assert (ran.code, said in ran.err) == (1, True)
    assert not (tmp_path / "node").exists()


def test_docker_and_host_volume_flags_become_the_agents_settings(tmp_path):
    flags = SimpleNamespace(
        docker=True,
        docker_image_delay="3m",
        docker_infra_image="pause:1",
        docker_allow_caps="CAP_NET_ADMIN,chown",
        docker_allow_privileged=False,
        docker_allow_volumes=True,
        docker_allow_devices="/dev/dri, /dev/fuse",
        docker_allow_log_drivers="grafana/loki:3",
        docker_allow_runtimes="runsc",
        host_volume=[("a", f"{tmp_path}:ro")],
    )
    session = SimpleNamespace(
        args=flags, console=Mock(), environment={"DOCKER_HOST": "unix:///none"}
    )

    spec = read_docker(session)

    assert spec.host == "unix:///none"
    assert spec.consents == {
        "docker.cap.net_admin",
        "docker.volumes",
        "docker.device./dev/dri",
        "docker.device./dev/fuse",
        "docker.log_driver.grafana/loki:3",
        "docker.runtime.runsc",
    }
    assert read_host_volumes(session) == (
        HostVolume(name="a", path=str(tmp_path), read_only=True),
    )
    flags.docker_allow_caps = "all"
    assert {"docker.cap.all", "docker.cap.sys_time"} < read_docker(session).consents
    flags.docker_image_delay = "never"
    assert (spec.image_delay_s, read_docker(session).image_delay_s) == (180, None)


async def test_up_refuses_the_docker_flag_without_the_node_flag(tmp_path):
    ran = await typed("up -docker", DOCKER_HOST=f"unix://{tmp_path}/none")

    assert (ran.code, "-docker needs -node" in ran.err) == (1, True)
