"""Tests the real `Dockerfile` and `compose.yaml`, by running the commands of their guide."""

import json
import re
import shutil
import signal
import subprocess
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from nodestate.client import Query, SyncClient
from nodestate.errors import NodestateError
from tests.build import node_body
from tests.server.rpc.base_image import docker_with_base_image, skip_without_programs
from tests.server.rpc.box import ask
from tests.server.rpc.docker import ROOT
from tests.waiting import WORK_DEADLINE_S, until

pytestmark = pytest.mark.release

GUIDE = ROOT / "docs/integrate/containers.md"
URLS = [f"http://127.0.0.1:{port}" for port in (4646, 5646, 6646)]
WRITES_PER_STEP = 5
CLOSED = "nothing outside this container"


class Reader:
    """Types the guide's commands in their order, in a copy of the checkout."""

    def __init__(self, directory):
        self._environment = docker_with_base_image(directory)
        self.checkout = directory / "checkout"
        unwanted = shutil.ignore_patterns(".data", ".git", ".venv", ".*cache", "tests")
        shutil.copytree(ROOT, self.checkout, ignore=unwanted)
        blocks = re.findall(r"(?ms)^```sh\n(.*?)^```", GUIDE.read_text())
        self.left = "".join(blocks).replace("\\\n", "").splitlines()

    def play(self, beginning):
        command = self.left.pop(0)
        assert command.startswith(beginning), command
        return self.run(command)

    def run(self, command):
        """Return what the command has printed on both outputs."""
        ran = subprocess.run(
            ["sh", "-c", command],
            cwd=self.checkout,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=WORK_DEADLINE_S,
            check=False,
        )
        assert ran.returncode == 0, f"{command}\n{ran.stdout}"
        return ran.stdout

    def inspect(self, name):
        (found,) = json.loads(self.run(f"docker inspect {name}"))
        return found

    def until_healthy(self, name):
        until(lambda: self.inspect(name)["State"]["Health"]["Status"] == "healthy")


def test_the_commands_of_the_containers_guide_work(play_with_docker):
    skip_without_programs()
    play_with_docker(the_guide, wait_s_max=WORK_DEADLINE_S)


def the_guide(directory):
    """One story, so that the image is built once."""
    reader = Reader(directory)
    reader.play("docker build")
    check_image(reader)
    use_one_container(reader)
    check_closed_servers(reader)
    use_compose(reader)
    use_test_container(reader)
    assert reader.left == []


def check_image(reader):
    user = reader.inspect("nodestate")["Config"]["User"]
    assert re.fullmatch(r"[1-9]\d*:[1-9]\d*", user)
    listed = reader.run("docker run --rm --entrypoint python nodestate -m pip freeze")
    installed = set(re.findall(r"(?m)^[\w.-]+==\S+", listed.lower().replace("_", "-")))
    pins = set(re.findall(r"(?m)^[\w.-]+==\S+", (ROOT / "constraints.txt").read_text()))
    assert installed
    assert installed <= pins
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    unwanted = re.findall(
        r"(?m)^[\w-]+", "\n".join(extras["optional-dependencies"]["dev"])
    )
    assert {one.partition("==")[0] for one in installed}.isdisjoint(unwanted)

    with (reader.checkout / "nodestate/__init__.py").open("a") as source:
        source.write("# changed\n")
    steps = reader.run("docker build -t nodestate .").split("\nStep ")
    (dependencies,) = (one for one in steps if "-r requirements.txt" in one)
    (package,) = (one for one in steps if "--no-deps" in one)
    assert "Using cache" in dependencies
    assert "Using cache" not in package


def has_python_begun(pid):
    """Say whether Python has its handler of SIGINT; the kernel drops process 1's signal before."""
    status = Path(f"/proc/{pid}/status").read_text()
    caught = int(re.search(r"SigCgt:\s*(\w+)", status)[1], 16)
    return status.startswith("Name:\tnodestate") and caught & 1 << (signal.SIGINT - 1)


def use_one_container(reader):
    reader.play("docker run")
    reader.until_healthy("nodes")
    listing = reader.left.pop(0).replace("curl", "curl -s")
    until(lambda: len(json.loads(reader.run(listing))) == 3)
    reader.play("docker exec nodes nodestate local kill")
    write = reader.left.pop(0)
    until(lambda: '"Index"' in reader.run(write))
    assert "web1" in reader.play("docker exec nodes nodestate local log")
    assert "healed" in reader.play("docker exec nodes nodestate local heal")
    reader.play("docker stop")

    reader.run("docker run -d --name early nodestate")
    until(partial(has_python_begun, reader.inspect("early")["State"]["Pid"]))
    reader.run("docker stop --time 60 early")
    assert reader.inspect("early")["State"]["ExitCode"] != 128 + signal.SIGKILL

    reader.run("docker run -d --name bare --read-only --tmpfs /tmp nodestate")
    reader.until_healthy("bare")
    reader.run("docker exec bare nodestate local kill server1")
    _, health_check = reader.inspect("bare")["Config"]["Healthcheck"]["Test"]
    (reader.checkout / "health.sh").write_text(health_check)
    checking = "docker exec -i bare sh <health.sh; echo $?"
    until(lambda: reader.run(checking) == "0\n")
    reader.run("docker exec bare nodestate local kill server2")
    until(lambda: reader.run(checking) == "1\n")
    reader.run("docker stop --time 60 bare")
    assert reader.inspect("bare")["State"]["ExitCode"] == 0
    assert reader.run("docker logs bare").endswith("stopped\n")


def check_closed_servers(reader):
    assert CLOSED not in reader.run("docker logs bare")
    for options, words, flag in (
        ("--init", "up -servers 1", "-bind 0.0.0.0"),
        ("", "agent -dev", "-http 0.0.0.0:4646"),
    ):
        reader.run(f"docker run -d --name closed {options} nodestate {words}")
        reader.until_healthy("closed")
        assert re.search(f"{CLOSED}.*{flag}", reader.run("docker logs closed"))
        reader.run("docker rm -f closed")


def use_compose(reader):
    reader.play("docker compose up --wait")
    for url in URLS:
        first = {"Node": {"Name": f"first{url[-4:]}", "External": True}}
        assert ask(url, "/v1/nodes", body=first)[0] == 200
    reader.play("curl")
    assert '"web1"' in reader.play("curl")
    published = re.findall(r"(\S+)->", reader.run("docker ps --format '{{.Ports}}'"))
    assert sorted(published) == [url.removeprefix("http://") for url in URLS]
    assert (
        "warning"
        in reader.run("docker compose exec server1 nodestate doctor || :").lower()
    )
    status, text = ask(
        URLS[0], "/v1/nodes", body={"Node": node_body(Attributes=REAL_AGENT)}
    )
    assert (status, b"real_agents_refused" in text) == (400, True), text
    read_key = "docker compose exec server1 cat /etc/nodestate/cluster.key"
    key = reader.run(read_key)
    assert CLOSED not in reader.run("docker compose logs")
    (wait,) = (one for one in reader.left if one.startswith("for "))
    reader.left.remove(wait)

    with writing() as acknowledged:
        go_on = partial(await_writes, acknowledged)
        for number, fault in enumerate(
            ("compose kill", "compose pause", "network disconnect")
        ):
            lead(number)
            reader.play(f"docker {fault}")
            go_on()
            reader.play("docker")
            reader.run(wait)
            check_all_have(acknowledged)
        assert '"node.registered"' in reader.play("docker compose exec server1")
        reader.play("docker compose down")
        reader.run("docker volume rm nodestate_server3")
        reader.run("docker compose up --wait")
        go_on()
    check_all_have(acknowledged)
    assert reader.run(read_key) == key

    reader.play("docker compose down -v")
    reader.run("docker compose up --wait")
    assert ask(URLS[0], "/v1/nodes?consistent") == (200, b"[]")
    assert reader.run(read_key) != key


def use_test_container(reader):
    reader.run("docker compose down -v")
    (service,) = re.findall(r"(?ms)^```yaml\n(.*?)^```", GUIDE.read_text())
    path = reader.checkout / "tests.yaml"
    path.write_text(service)
    command = reader.left[0]
    assert "leader" in reader.play("docker compose -f")

    failing = 'entrypoint: [sh, -c, "exit 7"]'
    path.write_text(re.sub("command: .*", failing, service))
    assert reader.run(f"{command}; echo $?").endswith("\n7\n")

    reader.run("docker compose down -v --remove-orphans")
    path.write_text('services: {key: {user: "12345"}}')
    starting = "docker compose -f compose.yaml -f tests.yaml up --wait; echo $?"
    assert reader.run(starting).endswith("\n1\n")
    assert "`docker compose logs key`" in GUIDE.read_text()
    assert "Permission denied" in reader.run("docker compose logs key")


REAL_AGENT = {"nomad.version": "1.6.3+nodestate", "nodestate.version": "1"}


def lead(number):
    """Make a server the leader, so that the guide's next fault hits the leader."""
    name = f"server{number + 1}"
    with SyncClient(URLS) as client:

        def leads():
            if client.operator.health().leader == name:
                return True
            client.operator.transfer_leadership(server_id=name)
            return False

        until(leads)


@contextmanager
def writing():
    """Register nodes all the while; yield the names of those that were acknowledged."""
    acknowledged = []
    is_done = threading.Event()

    def write():
        with SyncClient(URLS) as client:
            for number in count():
                with suppress(NodestateError):
                    client.nodes.register_external({"Name": f"node{number}"})
                    acknowledged.append(f"node{number}")
                if is_done.wait(0.05):
                    return

    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(write)
        try:
            yield acknowledged
        finally:
            is_done.set()
        written.result()


def await_writes(acknowledged):
    wanted = len(acknowledged) + WRITES_PER_STEP
    until(lambda: len(acknowledged) >= wanted)


def check_all_have(acknowledged):
    names = set(acknowledged)
    for url in URLS:
        with SyncClient(url) as client:
            listed = until(partial(client.nodes.list, Query(consistent=True)))
        assert names <= {node.name for node in listed}, url
