"""Tests that real servers agree on ACLs: one bootstrap, the same tokens, and revocations
that count at once.
"""

import asyncio
import json

import pytest

from cluster.workload.fleet import make_node, node_id
from tests.cluster.running import Answer

pytestmark = pytest.mark.slow

TOKEN = "/v1/acl/token"
BOOTSTRAP = "/v1/acl/bootstrap"


@pytest.fixture
async def guarded(make_cluster):
    """Three servers with ACLs on."""
    async with make_cluster(acl_enabled=True) as cluster:
        yield cluster


async def ask(cluster, files, method, path, secret="", body=None):
    headers = {"X-Nomad-Token": secret} if secret else {}
    async with cluster.session.request(
        method, files.url + path, json=body, headers=headers
    ) as answer:
        index = int(answer.headers.get("X-Nomad-Index", "0"))
        return Answer(answer.status, await answer.read(), index)


async def everywhere(cluster, method, path, secret="", body=None):
    """Ask all servers at the same time."""
    asked = [
        ask(cluster, files, method, path, secret, body) for files in cluster.servers
    ]
    return await asyncio.gather(*asked)


async def test_acl_tokens_and_policies_take_effect_at_once_on_all_servers(guarded):
    manager = await check_bootstrap(guarded)
    first, second, third = guarded.servers
    policy = {"Name": "p", "Rules": 'node { policy = "write" }'}
    path = "/v1/acl/policy/p"
    assert (await ask(guarded, first, "PUT", path, manager, policy)).status == 200
    body = {"Name": "n", "Type": "client", "Policies": ["p"]}
    token = (await ask(guarded, second, "PUT", TOKEN, manager, body)).json

    await check_token_is_one(guarded, manager, token)
    await check_one_time_token_is_used_once(guarded, token)
    node = {"Node": make_node(0)}
    made = await ask(guarded, third, "PUT", "/v1/nodes", token["SecretID"], node)
    assert made.status == 200, made.body
    await check_policy_counts_at_once(guarded, manager, token["SecretID"])
    await check_deletion_counts_at_once(guarded, manager, token)
    await check_reset(guarded, manager)


async def check_bootstrap(cluster):
    answers = await everywhere(cluster, "PUT", BOOTSTRAP)
    good = [answer for answer in answers if answer.status == 200]
    bad = [answer for answer in answers if answer.status == 400]

    assert (len(good), len(bad)) == (1, 2), answers
    text = f"ACL bootstrap already done (reset index: {good[0].index})"
    assert {answer.body.decode() for answer in bad} == {text}
    return str(good[0].json["SecretID"])


async def check_token_is_one(cluster, manager, token):
    path = f"{TOKEN}/{token['AccessorID']}?consistent"
    read = await everywhere(cluster, "GET", path, manager)

    assert len({answer.body for answer in read}) == 1
    assert read[0].json == token


async def check_one_time_token_is_used_once(cluster, token):
    path = f"{TOKEN}/onetime"
    made = await ask(cluster, cluster.servers[0], "PUT", path, token["SecretID"])
    body = {"OneTimeSecretID": made.json["OneTimeToken"]["OneTimeSecretID"]}

    answers = await everywhere(cluster, "PUT", f"{path}/exchange", "", body)

    assert sorted(answer.status for answer in answers) == [200, 403, 403]
    assert [one.json["Token"] for one in answers if one.status == 200] == [token]


async def check_policy_counts_at_once(cluster, manager, secret):
    """A drain is refused by every server once a policy allows no more than reading."""
    drain = f"/v1/node/{node_id(0)}/drain"
    stop = {"DrainSpec": None}
    before = await everywhere(cluster, "PUT", drain, secret, stop)
    policy = {"Name": "p", "Rules": 'node { policy = "read" }'}
    first = cluster.servers[0]
    written = await ask(cluster, first, "PUT", "/v1/acl/policy/p", manager, policy)
    after = await everywhere(cluster, "PUT", drain, secret, stop)
    reads = await everywhere(cluster, "GET", "/v1/nodes", secret)

    assert [answer.status for answer in before] == [200] * 3
    assert written.status == 200
    assert [answer.status for answer in after] == [403] * 3
    assert [answer.status for answer in reads] == [200] * 3


async def check_deletion_counts_at_once(cluster, manager, token):
    path = f"{TOKEN}/{token['AccessorID']}"
    deleted = await ask(cluster, cluster.servers[1], "DELETE", path, manager)
    reads = await everywhere(cluster, "GET", "/v1/nodes?consistent", token["SecretID"])

    assert deleted.status == 200
    assert {(answer.status, answer.body) for answer in reads} == {
        (403, b"ACL token not found")
    }


async def check_reset(cluster, manager):
    """Only the leader's file counts, whichever server is asked."""
    leader = await cluster.wait_for_leader()
    followers = [files for files in cluster.servers if files.name != leader.name]
    refused = await ask(cluster, followers[0], "PUT", BOOTSTRAP)
    index = json.loads(refused.body.split()[-1].rstrip(b")"))

    (followers[0].data_dir / "acl-bootstrap-reset").write_text(f"{index}\n")
    still = await ask(cluster, followers[0], "PUT", BOOTSTRAP)
    (leader.data_dir / "acl-bootstrap-reset").write_text("soon")
    nonsense = await ask(cluster, followers[0], "PUT", BOOTSTRAP)
    (leader.data_dir / "acl-bootstrap-reset").write_text(f"{index}\n")
    again = await ask(cluster, followers[0], "PUT", BOOTSTRAP)

    assert [one.body for one in (still, nonsense)] == [refused.body] * 2
    assert again.status == 200, again.body
    for secret in (manager, again.json["SecretID"]):
        listed = await ask(cluster, leader, "GET", "/v1/acl/tokens", secret)
        assert listed.status == 200
        assert len(listed.json) == 2
