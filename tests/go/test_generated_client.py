"""Tests the Go client that openapi-generator, with its defaults, makes from our
OpenAPI document.
"""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.build import SECRET_ID, node_body
from tests.go.flags import PLAINLY
from tests.real_server import running_server
from tests.waiting import WORK_DEADLINE_S, until

HERE = Path(__file__).parent
GENERATOR = HERE.parents[1] / ".data/openapi-generator/openapi-generator-cli-7.14.0.jar"
RECORDED = HERE.parent / "takeover/recorded/answers.json"
BARE_ID = "00000000-0000-4000-8000-000000000001"
GPU = {
    "Vendor": "nvidia",
    "Type": "gpu",
    "Name": "T4",
    "Instances": [{"ID": "GPU-1", "Healthy": True, "Locality": {"PciBusID": "00:1e"}}],
    "Attributes": {"memory": {"Int": 15360, "Unit": "MiB"}},
}

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(
        not (GENERATOR.exists() and shutil.which("java") and shutil.which("go")),
        reason="needs Go, Java and openapi-generator: run .ci/programs",
    ),
]


def run(directory, *command):
    ran = subprocess.run(
        command,
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
        timeout=WORK_DEADLINE_S,
    )
    assert ran.returncode == 0, (ran.stdout + ran.stderr)[-3000:]
    return ran.stdout


def build(directory, document):
    """Generate the client, and compile `seven_calls` with it."""
    (directory / "calls").mkdir(parents=True)
    (directory / "openapi.json").write_bytes(document)
    shutil.copy(HERE / "seven_calls.go", directory / "calls")
    java = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-jar", GENERATOR)
    run(directory, *java, "generate", "-g", "go", "-i", "openapi.json")
    # The compiler would spend a third of its time on collecting garbage.
    run(
        directory,
        "env",
        "GOGC=400",
        "go",
        "build",
        *PLAINLY,
        "-o",
        "seven_calls",
        "./calls",
    )


def put(server, path, body):
    answer = server.put(path, body)
    assert answer.status == 200, answer.text


def fill(server):
    """Register a bare, held node, and one of Nomad's with work; return the latter's id."""
    recorded = json.loads(RECORDED.read_text())
    records = [one for one in recorded.values() if isinstance(one, dict)]
    node = next(one for one in records if "HTTPAddr" in one)
    ran = next(one for one in records if one.get("ClientStatus") == "running")
    (task_state,) = ran["TaskStates"].values()
    node["NodeResources"]["Devices"] = [GPU]
    node["HostVolumes"] = {"data": {"Name": "data", "Path": "/srv/data"}}
    path = f"/v1/node/{node['ID']}"
    put(server, "/v1/nodes", {"Node": node_body(BARE_ID)})
    put(server, "/v1/nodes", {"Node": node | {"SecretID": SECRET_ID}})
    put(server, f"{path}/heartbeat", {"SecretID": SECRET_ID, "Status": "ready"})
    put(server, "/v1/jobs", {"Job": recorded["/v1/job/web?namespace=default"]})
    placed = until(lambda: server.get(f"{path}/allocations").json)
    running = {
        "ID": placed[0]["ID"],
        "ClientStatus": "running",
        "TaskStates": {"t": task_state},
        "DeploymentStatus": {"Healthy": True},
    }
    put(server, f"{path}/allocations", {"SecretID": SECRET_ID, "Alloc": [running]})
    put(server, f"/v1/node/{BARE_ID}/hold/ops", {"Reason": "disks"})
    put(server, f"{path}/condition/disk", {"Healthy": False, "Message": "full"})
    return node["ID"]


def without_nulls(value):
    """Return JSON without the nulls, some of which Go leaves out when it encodes."""
    if isinstance(value, dict):
        return {
            key: without_nulls(one) for key, one in value.items() if one is not None
        }
    return [*map(without_nulls, value)] if isinstance(value, list) else value


def test_a_generated_go_client_compiles_and_calls_the_seven_endpoints(tmp_path):
    client = tmp_path / "client"
    with running_server(tmp_path / "server") as server:
        build(client, server.get("/v1/openapi.json").body)
        node_id = fill(server)
        path = f"/v1/node/{node_id}"
        queries = ("resources=true&os=true", "fields=Name,Holds,Capacity", "fields=*")
        paths = (*(f"/v1/nodes?{one}" for one in queries), path, f"{path}/allocations")
        sent = [server.get(one).json for one in paths]

        printed = run(client, "./seven_calls", f"http://{server.address}", node_id)

        assert [one["ID"] for one in server.get("/v1/nodes").json] == [BARE_ID]
    *reads, evaluated, closed, drained, draining, purged = map(
        json.loads, printed.splitlines()
    )
    assert without_nulls(reads) == without_nulls(sent)
    assert evaluated["EvalIDs"]
    assert closed["Index"] < drained["Index"] < purged["Index"]
    assert draining["DrainStrategy"]["Deadline"] == 3600 * 10**9
    assert draining["LastDrain"]["Meta"] == {"by": "Go"}
