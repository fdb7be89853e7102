"""Tests that containers run alike on our agent and on Nomad's, with a real dockerd."""

import json
import os
import signal
import subprocess
import sys
import termios
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from cluster.bench.nomad import ENVIRONMENT, NOMAD
from tests.server.rpc.box import WAIT_S_MAX, nomad, watch_terminal
from tests.server.rpc.docker import IMAGE, INFRA_IMAGE, Docker, busybox_archive
from tests.server.rpc.registry import PASSWORD, USER, serve_image
from tests.server.rpc.test_real_stories import ask, job, running_site
from tests.waiting import until

OURS, NOMADS = "ours", "client1"
TELLS = """
echo $NOMAD_ALLOC_DIR $NOMAD_TASK_DIR $NOMAD_SECRETS_DIR $NOMAD_PORT_http $0 $HOME
hostname; pwd; id -u; ulimit -n; ulimit -Hn; grep CapBnd /proc/self/status
grep friend /etc/hosts; cat /etc/resolv.conf /data/given /local/made; echo $TOLD
touch /data/new /local/a /secrets/a /alloc/data/a /scratch/a; ls /shared
trap 'echo hangup' HUP; trap 'echo bye; exit 3' TERM
echo page >/local/index.html; httpd -p 8080 -h /local; echo ready
while :; do sleep 0.1; done
"""
OPENED = """
head -c 2 /dev/given | wc -c; grep NoNewPrivs /proc/self/status
for kind in ipc pid uts; do readlink /proc/self/ns/$kind; done
[ -p /dev/stdin ] && echo input is open; echo ready; exec sleep 999
"""
CONSENTS = (
    "-docker-allow-privileged",
    "-docker-allow-devices=/dev/zero",
    "-docker-allow-log-drivers=local",
    "-docker-allow-runtimes=runc",
)
COMMAND_LINES = ([sys.executable, "-m", "nodestate"], [NOMAD])
ONCE = {
    "kind": "batch",
    "RestartPolicy": {"Attempts": 0, "Mode": "fail"},
    "ReschedulePolicy": {"Attempts": 0, "Unlimited": False},
}
LOGIN = [{"username": USER, "password": PASSWORD}]
NETWORK = {"DynamicPorts": [{"Label": "http", "To": 8080}]}
CHECK = {"Interval": 10**9, "Timeout": WAIT_S_MAX * 10**9}
ON_THE_BRIDGE = {
    "Name": "pair",
    "PortLabel": "http",
    "AddressMode": "alloc",
    "TaskName": "serves",
    "Checks": [
        CHECK | {"Type": "http", "Path": "/"},
        CHECK | {"Type": "script", "Command": "ls", "Args": ["/alloc/index.html"]},
    ],
}


def container(name, text, **config):
    return {
        "Name": name,
        "Driver": "docker",
        "Config": {"image": IMAGE, "command": "sh", "args": ["-c", text], **config},
        "Resources": {"CPU": 20, "MemoryMB": 16},
        "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
    }


def jobs(private_image):
    web = container(
        "web",
        "",
        image=private_image,
        force_pull=True,
        auth=LOGIN,
        entrypoint=["sh"],
        command="-c",
        args=[TELLS, "${NOMAD_TASK_NAME}"],
        ports=["http"],
        init=True,
        hostname="inside",
        work_dir="/local",
        labels=[{"team": "${NOMAD_GROUP_NAME}"}],
        dns_servers=["127.0.0.9"],
        dns_search_domains=["example.test"],
        extra_hosts=["friend:127.0.0.8"],
        cap_drop=["mknod"],
        ulimit=[{"nofile": "100:200"}],
        pids_limit=50,
        volumes=["../alloc/data:/shared:ro"],
        mount=[{"type": "tmpfs", "target": "/scratch"}],
    )
    web |= {"User": "1234", "VolumeMounts": [{"Volume": "v", "Destination": "/data"}]}
    told = 'TOLD={{ env "NOMAD_TASK_DIR" }}'
    web["Templates"] = [
        {"EmbeddedTmpl": told, "DestPath": "${NOMAD_SECRETS_DIR}/env", "Envvars": True},
        {"EmbeddedTmpl": '{{ env "NOMAD_PORT_http" }}', "DestPath": "local/made"},
        {
            "EmbeddedTmpl": '{{ with nomadVar "word" }}{{ .word }}{{ end }}',
            "DestPath": "local/word",
            "ChangeMode": "script",
            "ChangeScript": {
                "Command": "sh",
                "Args": ["-c", "cat word /etc/hostname >/alloc/data/told; exit 4"],
                "Timeout": WAIT_S_MAX * 10**9,
            },
            "Splay": 0,
        },
    ]
    volumes = {"v": {"Name": "v", "Type": "host", "Source": "given", "ReadOnly": True}}
    hungry = container("hungry", "until [ -e /alloc/data/end ]; do sleep 0.1; done")
    # Another tag: Nomad's agent makes one pull of two for the same image.
    denied = container("denied", "", image=f"{private_image}0")
    opened = container(
        "opened",
        OPENED,
        interactive=True,
        runtime="runc",
        logging=[{"type": "local", "config": [{"max-size": "1m"}]}],
        devices=[{"host_path": "/dev/zero", "container_path": "/dev/given"}],
        security_opt=["no-new-privileges", "apparmor=unconfined"],
        **dict.fromkeys(("ipc_mode", "pid_mode", "userns_mode", "uts_mode"), "host"),
    )
    return [
        job("web", web, Networks=[NETWORK], Volumes=volumes),
        job("opened", opened),
        job("hungry", hungry, **ONCE),
        job("denied", denied, **ONCE),
    ]


def start_ours(site, docker, *flags):
    command = [sys.executable, "-m", "nodestate", "node", "agent", "-docker", *flags]
    command += [f"-name={OURS}", f"-data-dir={site.directory / OURS}", "-cpu=4000"]
    command += [f"-address={site.url}", "-network-interface=lo"]
    with (site.directory / "ours.log").open("ab") as log:
        return subprocess.Popen(
            [*command, f"-docker-infra-image={INFRA_IMAGE}"],
            env={"DOCKER_HOST": docker.endpoint},
            stdout=log,
            stderr=log,
        )


def submit(site, described, node):
    rule = {"LTarget": "${node.unique.name}", "Operand": "=", "RTarget": node}
    id_ = f"{described['ID']}-{node}"
    site.client.jobs.register(described | {"ID": id_, "Constraints": [rule]})


def allocation(site, id_, status):
    until(lambda: site.statuses(id_) == [status])
    return site.client.allocations.read(site.client.jobs.allocations(id_)[0].id)


def output(site, one, task, stream="stdout"):
    path = site.directory / one.node_name / "alloc" / one.id / "alloc/logs"
    path /= f"{task}.{stream}.0"
    return path.read_text() if path.exists() else ""


def page(one):
    (port,) = one.allocated_resources.shared.ports
    return ask(f"http://{port.host_ip}:{port.value}", "/")


def events(one, task):
    return [
        (event.type, event.exit_code, (event.details or {}).get("oom_killed") == "true")
        for event in one.task_states[task].events
        if event.type != "Task Setup"
    ]


def start_exec(site, program, one, *words, **streams):
    return subprocess.Popen(
        [*program, "alloc", "exec", one.id, *words],
        env=ENVIRONMENT | {"NOMAD_ADDR": site.url},
        **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams,
    )


def use_pipes_and_a_terminal(site, program, web):
    text = "cat; echo $(hostname) $(id -u) $PWD $TOLD >&2; exit 3"
    piped, typed = start_exec(site, program, web, "sh", "-c", text), b"\xff" * 200_000
    assert piped.communicate(typed, WAIT_S_MAX) == (
        typed,
        b"inside 1234 /local /local\n",
    )
    assert piped.returncode == 3

    own, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (40, 100))
    text = """for size in '40 100' '50 120'; do
      until [ "$(stty size 2>&1)" = "$size" ]; do sleep 0.1; done; echo is $size
    done; read code; exit $code"""
    shell = start_exec(
        site, program, web, "sh", "-c", text, stdin=terminal, stdout=terminal
    )
    shows = watch_terminal(own)

    until(lambda: shows(b"is 40 100"))
    termios.tcsetwinsize(terminal, (50, 120))
    shell.send_signal(signal.SIGWINCH)  # as a controlling terminal would
    until(lambda: shows(b"is 50 120"))
    os.write(own, b"7\r")
    code = shell.wait(WAIT_S_MAX)
    if code != 7 and web.node_name == NOMADS:
        # Nomad's Docker client races with its own closing of an input that is still open.
        # If the client loses, the agent logs this error and sends no exit code to anybody.
        logged = (site.directory / f"{NOMADS}.log").read_text()
        if "failed to start exec: io: read/write on closed pipe" in logged:
            return
    assert code == 7, (code, program, web.name, shell.stderr.read())


def run_commands(site):
    """Run a template's script, and both command lines' commands, on both agents."""
    webs = [allocation(site, f"web-{node}", "running") for node in (OURS, NOMADS)]
    until(lambda: all("ready" in output(site, one, "web") for one in webs))
    site.client.variables.put("word", {"word": "second "})
    with ThreadPoolExecutor() as pool:
        pairs = product(COMMAND_LINES, webs)
        list(pool.map(lambda pair: use_pipes_and_a_terminal(site, *pair), pairs))

    def has_failed(web):
        found = site.client.allocations.read(web.id).task_states["web"].events
        return any(one.display_message.endswith("code: 4") for one in found)

    until(lambda: all(map(has_failed, webs)))
    for web in webs:
        told = site.directory / web.node_name / "alloc" / web.id / "alloc/data/told"
        assert told.read_text() == "second inside\n"


def run_out_of_memory(site, docker, node):
    """Docker misses a kill for memory while a container starts, and as it ends."""
    hungry = allocation(site, f"hungry-{node}", "running")
    name, eats = f"hungry-{hungry.id}", "dd if=/dev/zero of=/dev/null bs=64M count=1"
    docker.run("exec", name, "sh", "-c", f"! {eats}")
    noted = ("--since=1h", "--until=0s", "-f", "event=oom", "-f", f"container={name}")
    until(lambda: docker.run("events", *noted))
    (site.directory / node / "alloc" / hungry.id / "alloc/data/end").touch()


def observed(site, docker, node):
    run_out_of_memory(site, docker, node)
    web = allocation(site, f"web-{node}", "running")
    assert page(web) == (200, b"page\n")
    (shown,) = json.loads(docker.run("inspect", f"web-{web.id}"))
    nomad(site.url, "alloc", "signal", "-s", "SIGHUP", web.id)
    until(lambda: "hangup" in output(site, web, "web"))
    path = f"/v1/client/allocation/{web.id}/stats"
    until(lambda: json.loads(ask(site.url, path)[1])["Tasks"])
    used = json.loads(ask(site.url, path)[1])["Tasks"]["web"]["ResourceUsage"]
    assert used["MemoryStats"]["Usage"] > 0
    left = start_exec(site, [NOMAD], web, "sh", "-c", "echo in; exec sleep 999")
    assert left.stdout.readline() == b"in\n"
    nomad(site.url, "job", "stop", "-detach", f"web-{node}")
    assert left.wait(WAIT_S_MAX) != 0
    web = allocation(site, f"web-{node}", "complete")
    opened = allocation(site, f"opened-{node}", "running")
    until(lambda: "ready" in output(site, opened, "opened"))
    (given,) = json.loads(docker.run("inspect", f"opened-{opened.id}"))
    nomad(site.url, "job", "stop", "-detach", f"opened-{node}")
    allocation(site, f"opened-{node}", "complete")
    options = ("Devices", "LogConfig", "Runtime", "SecurityOpt", "UsernsMode")
    limits = ("Memory", "MemorySwap", "CpuShares", "PidsLimit", "Init", "Privileged")
    return {
        "limits": [shown["HostConfig"][key] for key in limits],
        "options": [given["HostConfig"][key] for key in options],
        "opened": output(site, opened, "opened"),
        "label": shown["Config"]["Labels"]["team"],
        "stdout": output(site, web, "web"),
        "stderr": output(site, web, "web", "stderr"),
        "web": events(web, "web"),
        **{
            name: events(allocation(site, f"{name}-{node}", "failed"), name)
            for name in ("hungry", "denied")
        },
    }


def a_task_that_the_daemon_stops_fails_and_its_image_goes(site, docker, image):
    docker.run("rmi", "--force", image)  # either agent may have pulled it
    text = "trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done"
    submit(
        site, job("cut", container("cut", text, image=image, auth=LOGIN), **ONCE), OURS
    )
    cut = allocation(site, f"cut-{OURS}", "running")
    until(lambda: output(site, cut, "cut"))
    docker.stop()
    docker.start()
    allocation(site, f"cut-{OURS}", "failed")
    tags = ("images", "--format", "{{.Repository}}:{{.Tag}}")
    until(lambda: set(docker.run(*tags).split()) == {IMAGE, INFRA_IMAGE})


def a_command_ends_with_its_caller(site, docker):
    web = allocation(site, f"web-{OURS}", "running")
    text = "setsid sleep 771 & (sleep 772 &); echo in; sleep 773"
    caller = start_exec(site, [NOMAD], web, "sh", "-c", text)
    assert caller.stdout.readline() == b"in\n"
    caller.kill()
    until(lambda: "sleep 77" not in docker.run("exec", f"web-{web.id}", "ps"))


def until_both_ran(site, docker, pair, times):
    """Wait also until the agent has noted each start, and what it has copied."""
    until(lambda: output(site, pair, "fetches") == times * "both\n")
    id_ = docker.run("inspect", "-f", "{{.Id}}", f"fetches-{pair.id}").strip()
    copied = site.directory / OURS / "alloc" / pair.id / ".fetches.copied.json"
    until(lambda: copied.exists() and id_ in copied.read_text())

    def starts():
        one = site.client.allocations.read(pair.id)
        return [
            events(one, name).count(("Started", 0, False)) for name in one.task_states
        ]

    until(lambda: starts() == [times, times])


def containers_run_alike(directory):
    docker, given = Docker(directory), directory / "given"
    given.mkdir()
    (given / "given").write_text("from the host\n")
    docker.import_infra_image()
    docker.run("create", "--name", "foreign", INFRA_IMAGE)
    private_image = serve_image(busybox_archive())
    with running_site(directory) as site:
        ours = start_ours(site, docker, f"-host-volume=given={given}", *CONSENTS)
        volume = f'host_volume "given" {{ path = "{given}" }}'
        site.join(client=volume, **docker.for_agent)
        site.client.variables.put("word", {"word": "first "})
        for described in jobs(private_image):
            submit(site, described, OURS)
            submit(site, described, NOMADS)
        # Only on ours: Nomad's bridge needs CNI. One task serves what the other fetches.
        serves = "echo both >/alloc/index.html; exec httpd -f -p 8080 -h /alloc"
        fetches = "until wget -qO- 127.0.0.1:8080; do sleep 0.1; done; exec sleep 999"
        pair = job(
            "pair",
            container("serves", serves, init=True),
            container("fetches", fetches, init=True, volumes=["../alloc/data:/d"]),
            Networks=[NETWORK | {"Mode": "bridge"}],
            Services=[ON_THE_BRIDGE],
            RestartPolicy={"Attempts": 1, "Delay": 10**6, "Mode": "fail"},
        )
        submit(site, pair, OURS)

        run_commands(site)
        a_command_ends_with_its_caller(site, docker)
        seen, reference = (observed(site, docker, node) for node in (OURS, NOMADS))
        assert seen == reference, f"\n{seen}\n{reference}"
        assert ("Terminated", 0, True) in seen["hungry"]
        assert seen["opened"].startswith("2\nNoNewPrivs:\t1\n")
        assert "input is open" in seen["opened"]
        assert "from the host" in seen["stdout"]
        assert PASSWORD not in (directory / "ours.log").read_text()

        bridged = allocation(site, f"pair-{OURS}", "running")
        until_both_ran(site, docker, bridged, times=1)
        assert page(bridged) == (200, b"both\n")

        def containers():
            label = f"label=nodestate.node_id={bridged.node_id}"
            return set(docker.run("ps", "-aq", "--filter", label).split())

        left = containers()
        assert len(left) == 3
        docker.run("kill", f"nomad_init_{bridged.id}")
        until_both_ran(site, docker, bridged, times=2)
        assert page(bridged) == (200, b"both\n")
        until(lambda: site.client.services.read("pair", healthy=True))
        kept = containers()
        assert (len(kept), kept & left) == (3, set())

        ours.kill()
        ours.wait()
        docker.run("exec", f"fetches-{bridged.id}", "sh", "-c", "echo on >/proc/1/fd/1")
        ours = start_ours(site, docker, "-docker-image-delay=0s")
        until(lambda: output(site, bridged, "fetches") == 2 * "both\n" + "on\n")
        assert containers() == kept

        a_task_that_the_daemon_stops_fails_and_its_image_goes(
            site, docker, private_image
        )
        ours.terminate()
        assert ours.wait() == 0
        assert not containers()
        assert docker.run("ps", "-aq", "--filter", "name=foreign")


@pytest.mark.release
def test_containers_run_alike_on_our_agent_and_nomads(play_with_docker):
    play_with_docker(containers_run_alike)
