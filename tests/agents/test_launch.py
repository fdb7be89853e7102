"""Tests how a task's launch is prepared: its arguments, environment, log rotation and payload."""

import os
from pathlib import Path

import pytest

from nodestate.agents.host.folders import LocalFolders
from nodestate.agents.host.launch import (
    LaunchError,
    plan_launch,
    plan_payload,
)
from nodestate.agents.host.supervisor import RotatedLog
from tests.agents.assigned import allocation_json, assigned, given_devices
from tests.agents.hosts import NODE, script

PORTS = {"Shared": {"Ports": [{"Label": "my-http", "Value": 2000, "HostIP": "::1"}]}}
TWO_MODELS = {
    "Tasks": {
        "web": {
            "Devices": [
                {"Type": "fpga", "Name": id_, "DeviceIDs": [id_]} for id_ in "ab"
            ]
        }
    }
}


def launch(task, node=NODE):
    group = {"Tasks": [task], "Meta": {"tier": "group", "at": "${meta.rack}"}}
    one = assigned(group=group, Name="job.grp[3]", AllocatedResources=PORTS)
    return plan_launch(one, one.group.tasks[0], node, Path("/a"))


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("${NOMAD_PORT_my_http} ${NOMAD_ADDR_my-http}", "2000 [::1]:2000"),
        ("${node.datacenter} ${attr.kernel.name} ${node.pool}", "dc7 linux default"),
        ("${NOMAD_ALLOC_INDEX} ${NOMAD_TASK_DIR}", "3 /a/web/local"),
        ("${NOMAD_META_TIER} ${WHERE}", "task in r1"),
        ("$$ $x ${x} ${x:-y} $${WHERE}", "$$ $x ${x} ${x:-y} ${WHERE}"),
    ],
)
def test_arguments_are_interpolated(text, result):
    task = script(text, Meta={"tier": "task"}, Env={"WHERE": "in ${NOMAD_META_at}"})

    assert launch(task)["command"][-1] == result


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (
            given_devices("1", "3"),
            {
                "CUDA_VISIBLE_DEVICES": "1,3",
                "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
                "NVIDIA_VISIBLE_DEVICES": "1,3",
                "NODESTATE_DEVICES_GPU": "1,3",
            },
        ),
        (given_devices("a", kind="amd/gpu/x"), {"NODESTATE_DEVICES_GPU": "a"}),
        (given_devices("1", task="other"), {}),
        (TWO_MODELS, {"NODESTATE_DEVICES_FPGA": "a,b"}),
    ],
)
def test_a_tasks_environment_names_its_own_devices(given, expected):
    one = assigned(group={"Tasks": [script("")]}, AllocatedResources=given)

    found = plan_launch(one, one.group.tasks[0], NODE, Path("/a"))["environment"]

    assert {key: text for key, text in found.items() if "DEVICE" in key} == expected


def test_the_agents_token_is_not_passed_on(monkeypatch):
    monkeypatch.setenv("NOMAD_TOKEN", "hidden")

    assert "hidden" not in str(launch(script("${NOMAD_TOKEN}")))


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"Driver": "docker"}, '"docker" is not enabled'),
        ({"Config": None}, "missing required field `command`"),
        ({"Config": {"command": "x", "image": "y"}}, "unknown field `image`"),
        ({"KillSignal": "SIGNONE"}, "SIGNONE"),
        ({"User": "no such user"}, "does not exist"),
        ({"Vault": {"Env": True}}, 'feature "vault"'),
        *(({"Name": name}, "directory") for name in ("..", "a/b", "alloc", "")),
    ],
)
def test_a_task_that_cannot_run_says_why(fields, reason):
    with pytest.raises(LaunchError, match=reason):
        launch(script("", **fields))


def test_a_name_that_the_locale_cannot_encode_fails_only_its_task(monkeypatch):
    monkeypatch.setattr("os.fsencode", lambda name: name.encode("latin-1"))

    with pytest.raises(LaunchError, match="locale"):
        launch(script("", "€"))


def test_nothing_runs_unless_raw_exec_is_switched_on():
    with pytest.raises(LaunchError, match="not enabled"):
        launch(script(""), NODE | {"Drivers": {}})


def test_logs_are_rotated_and_continued_after_a_restart(tmp_path):
    RotatedLog(tmp_path / "t.stdout", 2, 4).write(b"aaaabbbbcc")
    RotatedLog(tmp_path / "t.stdout", 2, 4).write(b"ccd")

    files = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert files == {"t.stdout.2": "cccc", "t.stdout.3": "d"}


@pytest.mark.sweep
@pytest.mark.parametrize("line_bytes", [110, 32_000])
@pytest.mark.parametrize("piece_bytes", [4096, 3 << 20])
def test_rotation_cuts_no_line_however_the_output_arrives(
    tmp_path, line_bytes, piece_bytes
):
    content = b"\n".rjust(line_bytes) * (2_500_000 // line_bytes)
    log = RotatedLog(tmp_path / "t.stdout", 9, 1 << 20)

    for start in range(0, len(content), piece_bytes):
        log.write(content[start : start + piece_bytes])

    files = [path.read_bytes() for path in sorted(tmp_path.iterdir())]
    assert [one[-1:] for one in files] == [b"\n"] * 3
    assert max(map(len, files)) <= 1 << 20
    assert b"".join(files) == content


def test_the_next_run_begins_no_line_in_a_log_that_is_nearly_full(tmp_path):
    for line in (b"\n".rjust(3190), b"\n".rjust(20)):
        RotatedLog(tmp_path / "t.stdout", 9, 3200).write(line)

    assert [one.stat().st_size for one in sorted(tmp_path.iterdir())] == [3190, 20]


def dispatched(file):
    """Return an allocation of a dispatched job, and its task."""
    sent = allocation_json(
        group={"Tasks": [script("", DispatchPayload={"File": file})]}
    )
    job = sent["Job"] | {
        "ParentID": "print",
        "Dispatched": True,
        "Payload": "/wA=",
        "Meta": {"page": "7"},
        "ParameterizedJob": {"MetaOptional": ["page", "tray"]},
    }
    one = assigned(Job=job)
    return one, one.group.tasks[0]


def test_a_dispatched_task_knows_its_parent_and_all_optional_meta():
    environment = plan_launch(*dispatched(""), NODE, Path("/a"))["environment"]

    names = ("JOB_PARENT_ID", "META_page", "META_PAGE", "META_TRAY")
    assert [environment[f"NOMAD_{one}"] for one in names] == ["print", "7", "7", ""]


@pytest.mark.parametrize(
    ("file", "path"),
    [
        ("a/in", "local/a/in"),
        ("/etc/in", "local/etc/in"),
        ("../secrets/in", "secrets/in"),
    ],
)
def test_the_payload_is_written_once_before_the_task_starts(tmp_path, file, path):
    planned = plan_launch(*dispatched(file), NODE, tmp_path)
    payload, written = plan_payload(*dispatched(file)), tmp_path / "web" / path

    LocalFolders(tmp_path.parent).make_at_once(planned, payload)
    assert written.read_bytes() == b"\xff\0"
    written.unlink()
    LocalFolders(tmp_path.parent).make_at_once(planned, payload)

    assert written.exists() is ("secrets" in path)  # a reboot empties that folder


def test_the_payload_is_on_disk_before_its_directory_is_complete(tmp_path, monkeypatch):
    def sync(descriptor):
        synced.append(
            (os.fstat(descriptor).st_size, (tmp_path / "web/secrets").exists())
        )

    synced, asked = [], dispatched("in")
    monkeypatch.setattr("nodestate.agents.host.tree.sync_all", sync)

    LocalFolders(tmp_path.parent).make_at_once(
        plan_launch(*asked, NODE, tmp_path), plan_payload(*asked)
    )

    assert synced == [(2, False)]


@pytest.mark.parametrize("file", ["../../alloc/in", "../../other/local/in", "..", "."])
def test_the_payload_stays_in_the_tasks_directory(file):
    with pytest.raises(LaunchError, match="not a file in the task's directory"):
        plan_payload(*dispatched(file))
