"""Tests how commands find a single record under `-namespace '*'`, against the real handlers."""

import json

import pytest

from tests.build import instance_body, job_body
from tests.cli.conftest import cells
from tests.server.api.conftest import NODE_PATH, SECRET
from tests.server.api.leading import ROUND_S, running_site, service

SOLO = {**service(count=1), "ID": "solo", "Name": "solo", "Namespace": "blue"}
BATCH = {"Type": "batch", "Namespace": "blue"}


@pytest.fixture
async def site():
    async with running_site() as site:
        await site.api.put("/v1/namespace/blue", {"Name": "blue"})
        for job in (
            SOLO,
            job_body("same"),
            job_body("same", Namespace="blue"),
            job_body("solo2"),
            job_body("mailer", ParameterizedJob={}, **BATCH),
            job_body("nightly", Periodic={"Spec": "@yearly"}, **BATCH),
        ):
            assert (await site.api.put("/v1/jobs", {"Job": job})).status == 200
        await site.api.clock.step(ROUND_S)
        yield site


@pytest.fixture
def everywhere(site, run):
    async def everywhere(line):
        address = f"-address {site.url}"
        return await site.serving(run(f"{line} {address} -namespace *"))

    return everywhere


@pytest.mark.sweep
@pytest.mark.parametrize(
    "line",
    [
        "job status solo",
        "job inspect solo",
        "job allocs solo",
        "job history solo",
        "job eval solo",
        "job scale -detach solo 2",
        "job stop solo",
        "job dispatch -detach mailer",
        "job periodic force -detach nightly",
        "history job solo",
    ],
)
async def test_a_job_id_that_only_one_namespace_has_is_resolved(site, everywhere, line):
    await site.come_to_rest()

    ran = await everywhere(line)

    assert ran.code == 0, ran.err


@pytest.mark.sweep
@pytest.mark.parametrize("line", ["status same", "stop same"])
async def test_jobs_with_one_id_are_listed_with_their_namespaces(everywhere, line):
    ran = await everywhere(f"job {line}")

    assert [row.split("|")[:2] for row in cells(ran.err)[2:]] == [
        ["ID", "Namespace"],
        ["same", "blue"],
        ["same", "default"],
    ]
    assert (ran.code, "-namespace" in ran.hint) == (1, True)


async def test_scaling_a_job_id_that_two_namespaces_have_is_refused(everywhere):
    ran = await everywhere("job scale same 0")

    assert (ran.code, "blue, default" in ran.err) == (1, True)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "line", ["job status", "alloc status", "deployment list", "node pool jobs default"]
)
async def test_lists_of_all_namespaces_have_a_namespace_column(everywhere, line):
    titles, *rows = (row.split("|") for row in cells((await everywhere(line)).out))

    assert {row[titles.index("Namespace")] for row in rows} == {"blue", "default"}


@pytest.mark.slow
async def test_a_deployment_is_followed_into_its_rollback(site, everywhere):
    await site.come_to_rest()
    job = {**SOLO, "TaskGroups": service("2", 1, AutoRevert=True)["TaskGroups"]}
    await site.api.put("/v1/jobs", {"Job": job})
    await site.api.clock.step(ROUND_S)
    latest = (await site.api.get("/v1/job/solo/deployment?namespace=blue")).json

    ran = await everywhere(f"deployment fail {latest['ID']}")

    assert (ran.code, ran.err) == (0, "")
    assert "Auto-reverted" in ran.out


@pytest.mark.slow
async def test_a_service_is_found_in_its_namespace(site, everywhere):
    async def offer(job_id, namespace):
        path = f"/v1/job/{job_id}/allocations?namespace={namespace}"
        allocation = (await site.api.get(path)).json[0]
        instance = instance_body(allocation["ID"], Namespace=namespace, JobID=job_id)
        body = {"SecretID": SECRET, "Services": [instance]}
        assert (await site.api.put(f"{NODE_PATH}/services", body)).status == 200
        return instance

    instance = await offer("solo", "blue")
    name = instance["ServiceName"]
    assert "solo" in (await everywhere(f"service info {name}")).out
    assert (await everywhere(f"service delete {name} {instance['ID']}")).code == 0

    await offer("solo", "blue")
    await offer("same", "default")
    assert "blue, default" in (await everywhere(f"service info {name}")).err


@pytest.mark.slow
async def test_the_wildcard_namespace_works_for_var_get_but_not_for_put_or_purge(
    site, everywhere
):
    for path in ("a?namespace=blue", "ab", "b", "b?namespace=blue"):
        await site.api.put(f"/v1/var/{path}", {"Items": {"k": "v"}})

    assert json.loads((await everywhere("var get -json a")).out)["Namespace"] == "blue"
    assert "blue, default" in (await everywhere("var get b")).err
    assert "not found" in (await everywhere("var get c")).err
    for line in ("var put -force a k=w", "var purge a"):
        refused = await everywhere(line)
        assert (refused.code, "-namespace" in refused.hint) == (1, True)


async def test_an_id_of_another_namespace_gets_a_hint(site, everywhere, run):
    (one,) = (await site.api.get("/v1/job/solo/allocations?namespace=blue")).json

    missed = await run(f"alloc status -address {site.url} {one['ID']}")

    assert "-namespace '*'" in missed.hint
    assert (await everywhere(f"alloc stop -detach {one['ID']}")).code == 0
