"""Tests that Nomad's agent and ours fetch the same artifacts and keep the same metadata."""

import gzip
import hashlib
import json
import stat
import subprocess
import sys
import tarfile

import pytest

from cluster.bench.nomad import ENVIRONMENT
from nodestate.testing import running_cluster
from tests.agents.downloads import serving, tar_of, zip_of
from tests.agents.hosts import script
from tests.server.rpc.box import Agent, nomad, open_agents_ports, play_in_box
from tests.waiting import until

LINK = {"type": tarfile.SYMTYPE, "linkname": "bin/run"}
PAGES = {
    "/dc1/a%20b.txt": b"plain",
    "/app.tgz": gzip.compress(
        tar_of(("./bin/run", b"run", {"mode": 0o4755}), ("link", b"", LINK))
    ),
    "/app.zip": zip_of(("d/", b"", 0o40755), ("d/é", b"zipped", 0o100640)),
    "/one": gzip.compress(b"one"),
    "/coded": lambda asked: asked.answer(
        200, gzip.compress(b"coded"), Content_Encoding="gzip"
    ),
}
ARTIFACTS = {
    "${node.datacenter}/a%20b.txt?z=1": {
        "GetterOptions": {
            "checksum": f"sha256:{hashlib.sha256(b'plain').hexdigest()}",
            "job": "${NOMAD_JOB_NAME} &",
        },
        "GetterHeaders": {"X-Task": "${NOMAD_TASK_NAME}"},
    },
    "app.tgz": {"RelativeDest": "local/${NOMAD_GROUP_NAME}"},
    "app.zip": {"RelativeDest": "${NOMAD_ALLOC_DIR}/data"},
    "app.zip?archive=false&filename=kept&n=2": {"RelativeDest": "/local/absolute"},
    "one?archive=gz": {"GetterMode": "file", "RelativeDest": "local/unpacked"},
    "coded": {"GetterMode": "file"},
}
ONCE_MORE = {"Attempts": 1, "Interval": 600 * 10**9, "Delay": 10**6, "Mode": "fail"}


@pytest.mark.release
def test_both_agents_fetch_the_same_files_and_keep_the_same_metadata(tmp_path_factory):
    play_in_box(story, tmp_path_factory.mktemp("box"))


def story(directory):
    with running_cluster() as cluster, serving() as web:
        client, web.pages = cluster.client, PAGES
        (address,) = open_agents_ports(cluster)
        theirs = Agent(directory, 1, address, client='meta { spare = "yes" }')
        settings = directory / "ours.toml"
        settings.write_text(
            f'address = "{cluster.url}"\ndata_dir = "{directory}/ours"\nname = "ours"\n'
            'raw_exec = true\nnetwork_interface = "lo"\nmeta = { spare = "yes" }\n'
        )
        with (directory / "ours.log").open("wb") as log:
            words = ["-m", "nodestate", "node", "agent", f"-config={settings}"]
            subprocess.Popen([sys.executable, *words], env=ENVIRONMENT, stderr=log)
        until(lambda: [one.status for one in client.nodes.list()] == ["ready"] * 2)

        def run(name, artifacts, status):
            """Return the allocations of Nomad's agent and of ours, once they have ended."""
            blocks = [
                {"GetterSource": f"http://me:hush@{web.host}/{path}", **fields}
                for path, fields in artifacts.items()
            ]
            task = script("true", Artifacts=blocks, RestartPolicy=ONCE_MORE)
            group = {"Name": "grp", "Tasks": [task], "EphemeralDisk": {"SizeMB": 150}}
            client.jobs.register(
                {"ID": name, "Type": "sysbatch", "TaskGroups": [group]}
            )

            def ended():
                found = client.jobs.allocations(name)
                return [one.client_status for one in found] == [status] * 2 and found

            return sorted(until(ended), key=lambda one: one.node_name)

        pair = run("good", ARTIFACTS, "complete")
        first, second = (files_of(directory, one) for one in pair)
        assert first == second, (first, second)
        assert len(first) == 7
        assert events_of(pair[0]) == events_of(pair[1])
        asked = [
            (path, headers["Authorization"], headers["X-Task"])
            for path, headers in web.requests
        ]
        assert [asked.count(one) for one in asked] == [2] * 2 * len(ARTIFACTS), asked

        pair = run("bad", {"none": {}}, "failed")
        assert events_of(pair[0]) == events_of(pair[1]), pair
        for one in pair:
            errors = "".join(e.download_error for e in one.task_states["web"].events)
            assert "bad response code: 404" in errors
        assert "hush" not in errors + (directory / "ours.log").read_text()

        for name in (theirs.name, "ours"):
            node = client.nodes.read(name)
            words = f"node meta apply -node-id {node.id} -unset spare rack=r2"
            nomad(cluster.url, *words.split())
            client.tasks.apply_node_meta(name, {"row": "3"})
            read = nomad(
                cluster.url, *f"node meta read -json -node-id {node.id}".split()
            )
            expected = {"rack": "r2", "row": "3", "spare": None}
            assert json.loads(read)["Dynamic"] == expected
            assert client.tasks.node_meta(name).dynamic == expected
            assert "spare" not in client.tasks.node_meta(name).meta

        switch = client.nodes.register_external({"Name": "sw1", "Meta": {"spare": "1"}})
        chosen = f"-node-id {switch.id[:8]}"
        nomad(cluster.url, *f"node meta apply {chosen} -unset spare rack=r2".split())
        assert "rack = r2" in nomad(cluster.url, *f"node meta read {chosen}".split())
        assert client.nodes.read("sw1").meta == {"rack": "r2"}


def files_of(directory, allocation):
    (root,) = directory.glob(f"*/alloc/{allocation.id}")
    return {
        str(path.relative_to(root)): (
            path.read_bytes(),
            # Nomad lets everybody write to a file that was compressed alone.
            path.name == "unpacked" or stat.filemode(path.lstat().st_mode),
        )
        for folder in ("web/local", "alloc/data")
        for path in (root / folder).rglob("*")
        if not path.is_dir()
    }


def events_of(allocation):
    """Our agent has no event for making a task's directory."""
    events = allocation.task_states["web"].events
    return [one.type for one in events if one.type != "Task Setup"]
