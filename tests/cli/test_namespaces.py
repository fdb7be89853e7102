"""Tests the `namespace` commands and the client's methods behind them, against
the real handlers.
"""

import json

import pytest

from tests.scripted_server import Answer
from tests.server.api.conftest import running_api

HCL = """
name        = "ops"
description = "For the night shift"
capabilities {
  enabled_task_drivers  = ["exec", "raw_exec"]
  disabled_task_drivers = ["docker"]
  disabled_network_modes = ["host"]
}
meta { team = "night" }
"""
STATUS = """\
Name                 = ops
Description          = For the night shift
EnabledDrivers       = exec,raw_exec
DisabledDrivers      = docker
EnabledNetworkModes  = *
DisabledNetworkModes = host

Metadata
team = night
"""


@pytest.fixture
async def namespace(run):
    async with running_api() as api:

        async def namespace(verb, rest="", **more):
            address = f"-address http://127.0.0.1:{api.port}"
            return await run(f"namespace {verb} {address} {rest}", **more)

        yield namespace


@pytest.mark.parametrize("saved", [HCL, "\ufeff" + HCL.replace("\n", "\r\n")])
async def test_a_file_is_applied_shown_listed_and_deleted(namespace, tmp_path, saved):
    path = tmp_path / "ops.hcl"
    path.write_bytes(saved.encode())

    applied = await namespace("apply", str(path))

    assert applied.out == 'Successfully applied namespace "ops"!\n'
    assert (await namespace("status", "o")).out == STATUS
    assert (await namespace("list")).out.splitlines()[
        2
    ] == "ops      For the night shift"
    await namespace("delete", "ops")
    assert "matched no namespaces" in (await namespace("status", "ops")).err


async def test_applying_by_name_changes_only_the_description(namespace):
    await namespace("apply", "-", typed=HCL)

    await namespace("apply", "-description day ops")
    await namespace("apply", "ops")

    assert (await namespace("status", "ops")).out == STATUS.replace(
        "For the night shift", "day"
    )


async def test_the_json_of_namespace_status_can_be_applied_again(namespace):
    await namespace("apply", "-", typed=HCL)
    shown = json.loads((await namespace("status", "-json ops")).out)

    applied = await namespace("apply", "-", typed=json.dumps(shown | {"Name": "copy"}))

    assert applied.err == ""
    assert "EnabledNetworkModes" not in shown["Capabilities"]
    assert (await namespace("status", "copy")).out == STATUS.replace("ops", "copy")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("argument", "typed", "words"),
    [
        ("missing.hcl", "", "Failed to read file"),
        ("-", 'name = "a"\nquota = "small"', "'quota' at line 2, column 1"),
        ("-", "capabilities { enabled_task_drivers = [1] }", "not a quoted string"),
        ("-", '{"Name": "a", "Quota": "small"}', "'Quota'"),
        ("a_b", "", "Must match regex"),
    ],
)
async def test_bad_input_names_its_cause_and_makes_no_namespace(
    namespace, argument, typed, words
):
    ran = await namespace("apply", argument, typed=typed)

    assert (ran.code, words in ran.err) == (1, True), ran.err
    assert len((await namespace("list")).out.splitlines()) == 2


async def test_a_null_meta_value_in_a_namespace_file_becomes_an_empty_string(
    scripted, run
):
    scripted.on("/v1/namespace", Answer(""))

    ran = await run("namespace apply -", typed='{"Name": "a", "Meta": {"b": null}}')

    assert ran.code == 0, ran.err
    assert scripted.bodies("/v1/namespace")[0]["Meta"] == {"b": ""}
