"""Tests `nodestate test`: its flags, how it ends, and `-serve`. `tests/testing`
tests its reports.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress
from http.client import HTTPConnection, IncompleteRead
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

from tests.cli.conftest import run_command
from tests.go.flags import PLAINLY
from tests.local.fleets import OF_NOMAD
from tests.local.running import is_alive
from tests.waiting import until

TEST = [sys.executable, "-m", "nodestate", "test"]
PAGE = Path(__file__).parents[2] / "docs/integrate/find-bugs.md"
GO_PACKAGE = "github.com/hashicorp/nomad/api@v0.0.0-20251216171439-1dee0671280e"
WITH_NODESTATE = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("", "takes a command after --"),
        ("./script", "a command to run goes behind --"),
        ("-serve -- true", "-serve takes no command"),
        ("-faults 503,lose -- true", 'No fault "lose": there are lose_answers'),
        ("-replay 503 -- true", "such as lose_answers@2"),
        ("-replay 503@0 -- true", "such as lose_answers@2"),
        ("-replay all@1 -- true", "such as lose_answers@2"),
        ("-replay fail_read@1 -- true", "or fail_read@0.1:/v1/nodes"),
        ("-replay 503@1.1:/v1/nodes -- true", "or fail_read@0.1:/v1/nodes"),
        ("-replay crash@1 -- true", '"crash" needs -again'),
        ("-faults all,crash -- true", '"crash" needs -again'),
        ("-faults meanwhile -- true", "needs -meanwhile without -daemon"),
        ("-faults meanwhile -meanwhile true -daemon -- true", "without -daemon"),
        ("-faults cut -daemon -- true", "needs -daemon and -meanwhile"),
        ("-replay half_answer@1 -- true", "or fail_read@0.1:/v1/nodes"),
        ("-faults down -daemon -meanwhile true -- true", "-meanwhile and -again"),
        ("-faults down -again -- true", "needs -daemon, -meanwhile and -again"),
        ("-faults new_cluster -- true", "needs -daemon or -again"),
        ("-stub /usr/bin/ssh -- true", 'without a folder, not "/usr/bin/ssh"'),
        ("-stub ssh, -- true", 'without a folder, not ""'),
        ("-serve -stub ssh", "-serve takes no command, nor"),
        ("-meanwhile 'a | b' -- true", "-meanwhile runs without a shell"),
        ("-meanwhile 'echo 127.0.0.1:2' -- true", "address of your own cluster"),
        ("-runs 0 -- true", "at least 1"),
        ("-nodes -1 -- true", "must be 0 to"),
        ("-setup 'a && b' -- true", "without a shell"),
        ("-check 'curl $NOMAD_ADDR/v1' -- true", "without a shell"),
        ("-junit /no/such/file -- true", "-junit /no/such/file"),
        ("-- curl http://127.0.0.1:1/v1/jobs", "address of your own cluster"),
        ("-setup 'curl 127.0.0.1:3/v1' -- true", "address of your own cluster"),
        ("-- echo localhost:4646/v1/jobs", "address of your own cluster"),
    ],
)
def test_a_bad_flag_starts_nothing(line, said):
    environment = {
        "NOMAD_ADDR": "http://127.0.0.1:1",
        "NODESTATE_ADDR": "http://127.0.0.1:2,http://127.0.0.1:3/",
    }

    ran = run_command(["test", *shlex.split(line)], environment=environment)

    assert (ran.code, said in ran.err) == (2, True), ran


def test_a_full_disk_starts_nothing(monkeypatch):
    usage = shutil.disk_usage(".")._replace(free=4096)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)

    ran = run_command(["test", "--", "true"])

    assert (ran.code, "is full" in ran.err, "TMPDIR" in ran.err) == (2, True, True), ran


def search(tmp_path, *words):
    return subprocess.run(
        words,
        cwd=tmp_path,
        env=os.environ | WITH_NODESTATE,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow
def test_sigkill_leaves_no_process_and_no_folder(tmp_path):
    (folders := tmp_path / "folders").mkdir()
    words = [*TEST, "-setup", "sh -c 'sleep 300 & touch up; wait'", "--", "true"]
    environment = os.environ | {"TMPDIR": str(folders)}
    with subprocess.Popen(words, cwd=tmp_path, env=environment) as process:
        until((tmp_path / "up").exists)
        started = psutil.Process(process.pid).children(recursive=True)

        process.kill()

    until(lambda: not any(map(is_alive, started)))
    assert list(folders.iterdir()) == []


def test_a_fault_search_with_a_missing_snapshot_exits_with_2(tmp_path):
    junit, none = tmp_path / "out.xml", tmp_path / "none.snap"

    ran = run_command(["test", f"-junit={junit}", f"-snapshot={none}", "--", "true"])

    assert (ran.code, "none.snap: No such file" in ran.err) == (2, True), ran
    assert 'errors="1"' in junit.read_text()


def ask(url, path, body=None, method="POST", **headers):
    connection = HTTPConnection(urlsplit(url).netloc)
    try:
        connection.request(method, path, body and json.dumps(body), headers)
        answer = connection.getresponse()
        text = answer.read().decode()
    finally:
        connection.close()
    return json.loads(text) if answer.status == 200 else answer.status


@pytest.mark.slow
def test_a_served_cluster_is_controlled_over_http_and_ends_with_its_parent():
    line = f"{shlex.join(TEST)} -serve -nodes 1 & read _"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(["sh", "-c", line], **pipes) as parent:
        served = json.loads(parent.stdout.readline())
        started = psutil.Process(parent.pid).children(recursive=True)
        control(served["control"], served["url"])
        ask(served["control"], "/slow", {"seconds": 1})  # and is never ended

        assert parent.communicate() == (b"", b"")

    until(lambda: not any(map(is_alive, started)))


@pytest.mark.release
def test_a_cluster_begins_with_a_snapshot_of_nomad_and_hands_out_its_token():
    setup = """sh -c 'curl -fsS "$NOMAD_ADDR/v1/namespace" -H "X-Nomad-Token: $NOMAD_TOKEN" -d "{\\"Name\\": \\"ci\\"}"'"""
    words = [*TEST, "-serve", "-snapshot", OF_NOMAD, "-setup", setup]
    pipes = dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(words, **pipes) as process:
        try:
            served = json.loads(process.stdout.readline())
            url, token = served["url"], {"X-Nomad-Token": served["token"]}
            ask(served["control"], "/reset")

            assert ask(url, "/v1/job/web", method="GET") == 403
            assert ask(url, "/v1/job/web", method="GET", **token)["ID"] == "web"
            assert ask(url, "/v1/namespace/ci", method="GET", **token)["Name"] == "ci"
        finally:
            process.terminate()

        assert (process.communicate(), process.returncode) == ((b"", b""), 0)


def control(port, url):
    def names():
        return sorted(x["Name"] for x in ask(url, "/v1/nodes?consistent", method="GET"))

    def make_pool():
        return ask(url, "/v1/node/pools", {"Name": "gpu"}, **{"Idempotency-Key": "k"})

    assert ask(port, "/add_node", {"Name": "web1"})["Status"] == "ready"
    tagged = ask(port, "/set_meta", {"node_id": "web1", "meta": {"rack": "r1"}})
    assert tagged["Meta"]["rack"] == "r1"
    assert len(ask(port, "/run_agents", {"count": 1})["node_ids"]) == 1
    assert names() == ["added1-00000", "simulated-00000", "web1"]

    fault = ask(port, "/answer_with", {"status": 502, "applied": True, "times": 1})
    assert make_pool() == 502
    assert ask(port, "/end", fault) == {"hits": ["POST /v1/node/pools"]}
    assert ask(port, "/end", fault) == 400
    assert ask(port, "/end", ask(port, "/lose_requests", {"path": "/none"})) == 409
    assert [(x["path"], x["status"]) for x in ask(port, "/requests", method="GET")] == [
        ("/v1/nodes", 200),
        ("/v1/node/pools", 502),
    ]

    fault = ask(port, "/no_leader", {"times": 1})
    assert ask(url, "/v1/nodes", method="GET") == 503
    assert ask(port, "/end", fault) == {"hits": ["GET /v1/nodes"]}
    fault = ask(port, "/half_answer", {"times": 1})
    with pytest.raises(IncompleteRead):
        names()
    assert ask(port, "/end", fault) == {"hits": ["GET /v1/nodes"]}

    cut = ask(
        port, "/partition", {"server": "follower", "other": "leader", "one_way": True}
    )
    until(lambda: ask(cut["server"], "/v1/agent/health", method="GET") == 500)
    assert ask(port, "/wipe", {"server": "server2"}) == 409
    assert ask(port, "/heal") == {}
    assert ask(port, "/end", {"fault": cut["fault"]}) == 400
    for bad in ({"seconds": "1"}, {"seconds": -1}, {}):
        assert ask(port, "/slow_disk", bad) == 400
    assert ask(port, "/partition", {"one_way": "no"}) == 400

    assert ask(port, "/pause", {"server": "follower"})["server"].startswith("http://")
    ask(port, "/answer_with", {"status": 500})
    assert ask(port, "/reset") == {}
    assert (ask(port, "/requests"), names()) == ([], ["simulated-00000"])
    ask(port, "/end", ask(port, "/answer_with", {"status": 502, "required": False}))
    with suppress(ValueError):  # the answer has no body
        make_pool()
    assert ask(url, "/v1/node/pool/gpu?consistent", method="GET")["Name"] == "gpu"

    for bad in ({"count": "2"}, {"count": 10**6}, {"cuont": 1}, [1]):
        assert ask(port, "/run_agents", bad) == 400
    assert (ask(port, "/stop"), ask(port, "/reset", method="GET")) == (404, 405)
    for header in ("Origin", "Referer", "Sec-Fetch-Site", "Host"):
        assert ask(port, "/reset", **{header: "example.com"}) == 403


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("go"), reason="needs Go 1.27 or later")
def test_the_manuals_go_test_passes(tmp_path):
    (text,) = re.findall(r"```go\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (tmp_path / "tool_test.go").write_text(text)
    fetched = search(
        tmp_path, "sh", "-c", f"go mod init example.com/tool && go get {GO_PACKAGE}"
    )
    if fetched.returncode:
        pytest.skip(f"needs Nomad's Go package: {fetched.stderr[-200:]}")

    ran = search(tmp_path, "go", "test", "-v", "-vet=off", *PLAINLY)

    assert (ran.returncode, "--- PASS" in ran.stdout) == (0, True), ran
