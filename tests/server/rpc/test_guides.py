"""Tests the guides that need Docker or Traefik, typed as written, in a sandbox where
every port is free.
"""

import re
import sys
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest

from tests.local.running import running_up
from tests.manual.test_documentation import text_of
from tests.manual.test_readme import Reader
from tests.runner.warm_command_line import prepared
from tests.server.rpc.box import play_in_box
from tests.server.rpc.docker import IMAGE, Docker, busybox_archive
from tests.server.rpc.registry import serve_image
from tests.server.rpc.test_real_site import TRAEFIK
from tests.server.rpc.test_without_consul import skip_without, start
from tests.waiting import read_until, until

pytestmark = pytest.mark.release

DOCKER_GUIDE = "docs/jobs/docker.md"


@contextmanager
def reading(page, directory, **environment):
    """Yield a reader who has typed the page's last `nodestate up`."""
    programs = directory / "bin"
    programs.mkdir()
    (programs / "python3").symlink_to(Path(sys.executable).resolve())
    reader = Reader(page, programs, directory)
    reader.environment |= environment
    *_, last = (
        n for n, one in enumerate(reader.left) if one.startswith("nodestate up")
    )
    del reader.left[:last]
    flags = ["-port=4646", *reader.take("nodestate up").partition("#")[0].split()[2:]]
    with (
        prepared(programs / "nodestate"),
        running_up(reader.folder, *flags, environment=reader.environment),
    ):
        yield reader
    assert reader.left == []


def docker_with_busybox(directory):
    """No registry can be reached, so the box's own BusyBox gets the public image's name."""
    docker = Docker(directory)
    docker.run("tag", IMAGE, "busybox:1.36")
    return docker


def the_docker_guide(directory):
    docker = docker_with_busybox(directory)
    with reading(DOCKER_GUIDE, directory, DOCKER_HOST=docker.endpoint) as reader:
        reader.play("nodestate var put")
        reader.play("cat > httpd.nomad.hcl")
        assert "successful" in reader.play("nodestate job run")
        assert reader.play("curl").endswith("Hello\n")
        logs = reader.take("nodestate alloc logs")
        until(lambda: "response:200" in reader.run(logs).stdout)
        shell = reader.take("nodestate alloc exec")
        assert reader.run(f"echo 'echo $PASSWORD' | {shell}").stdout == "hunter2\n"

        job = reader.run("nodestate job inspect httpd").stdout
        assert "secret.app.password" in job
        assert "hunter2" not in job

        # The page's further blocks go into its job, for a node that has the volume.
        reader.play("nodestate var put")
        login, volume = re.findall(
            r"```hcl\n(.*?)```", text_of(DOCKER_GUIDE), re.DOTALL
        )
        of_group, of_task = volume.split("\n\n")
        image = serve_image(busybox_archive())
        login = login.replace("registry.example.com/httpd:1", image)
        path = reader.folder / "httpd.nomad.hcl"
        text = path.read_text().replace('image = "busybox:1.36"', login)
        task = 'task "server" {'
        path.write_text(text.replace(task, f"{of_group}\n{task}\n{of_task}"))
        (directory / "data").mkdir()
        # Docker's bridge is idle when the page's own agent starts.
        reader.run("nodestate job stop -purge httpd")
        until(lambda: not docker.running_allocations())
        words = [sys.executable, "-m", *reader.take("nodestate node agent").split()]
        words += [f"-host-volume=data={directory}/data"]
        with chdir(reader.folder):
            start(directory, "two", *words, env=reader.environment)
        until(lambda: reader.run("nodestate node status").stdout.count("ready") == 2)

        assert "successful" in reader.run("nodestate job run httpd.nomad.hcl").stdout
        reader.run(f"echo 'echo kept > /data/file' | {shell}")
        assert (directory / "data/file").read_text() == "kept\n"
        address = re.search(
            r"[0-9.]+:8080", reader.run("nodestate service info httpd").stdout
        )[0]
        call = f"nodestate alloc exec -job httpd wget -qO- http://{address}"
        assert reader.run(call).stdout == "Hello\n"


def test_the_commands_of_the_docker_guide_work(play_with_docker):
    play_with_docker(the_docker_guide)


def the_container_of_the_quick_start(directory):
    docker = docker_with_busybox(directory)
    page = "docs/start/quick-start.md"
    with reading(page, directory, DOCKER_HOST=docker.endpoint) as reader:
        reader.play("nodestate job run")
        assert "UTC" in reader.play("nodestate alloc logs")


def test_the_container_of_the_quick_start_runs(play_with_docker):
    play_with_docker(the_container_of_the_quick_start)


def the_services_guide(directory):
    with reading("docs/jobs/services.md", directory) as reader:
        (directory / "bin/traefik").symlink_to(TRAEFIK)
        reader.play("cat > api.nomad.hcl")
        assert "successful" in reader.play("nodestate job run api")
        info = reader.take("nodestate service info")
        until(lambda: reader.run(info).stdout.count("passing") == 2)
        reader.play("cat > web.nomad.hcl")
        assert "successful" in reader.play("nodestate job run web")
        reader.play("nodestate job run - ")
        curl = reader.take("curl")

        def answers():
            return set(reader.run(f"{curl} -s;" * 8).stdout.splitlines())

        read_until(answers, {"Hello from api 0", "Hello from api 1"}.__eq__)
        checks = reader.take("nodestate alloc checks")
        until(lambda: "success" in reader.run(checks).stdout)

        reader.run("nodestate job scale -detach api 1")
        (backends,) = reader.temporary.glob("**/local/backends")
        until(lambda: len(backends.read_text().split()) == 1)
        read_until(answers, {"Hello from api 0"}.__eq__)


def test_the_commands_of_the_services_guide_work(tmp_path_factory):
    skip_without(TRAEFIK)
    # A short path: a Unix socket is made below it.
    play_in_box(the_services_guide, tmp_path_factory.mktemp("s"))
