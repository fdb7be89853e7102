"""Tests to which nodes, jobs and allocations a token or a node's SecretID gives access."""

import asyncio
import re
from urllib.parse import unquote

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.command import PurgeNodes, RegisterNodes, Registration
from nodestate.model.node_id import node_key
from nodestate.server.api.routes import ROUTES
from tests.build import group_body, job_body, node_body
from tests.fsm.acls import new_token, put_policies, put_tokens, secret_of, uuid
from tests.server.api.conftest import (
    NODE_ID,
    NODE_PATH,
    OTHER_ID,
    SECRET,
    UNKNOWN_ID,
    read_answer,
    request_bytes,
)
from tests.server.api.guarding import (
    DENIED,
    DRAIN,
    IN_TEAM,
    KEY,
    KINDS,
    NEW_NODE,
    NOT_FOUND,
    OTHER_SECRET,
    READER,
    WRITER,
    put_while,
    registration,
    told,
)

# Nodes


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "status"),
    [
        ("none", 403),
        ("malformed", 403),
        ("unknown", 403),
        ("expired", 403),
        ("deny", 403),
        ("read", 403),
        ("own agent", 403),
        ("write", 200),
        ("management", 200),
    ],
)
async def test_registering_a_new_node_needs_node_write(guarded, kind, status):
    answer = await guarded.put("/v1/nodes", KINDS[kind], registration())

    assert answer.status == status
    if status == 403:
        assert answer.text == "Permission denied"
        assert answer.outcome == "none"


async def test_a_known_node_registers_by_its_secret_alone(guarded):
    answer = await guarded.put("/v1/nodes", "", registration(NODE_ID))
    wrong = await guarded.put("/v1/nodes", WRITER, registration(NODE_ID, OTHER_SECRET))

    assert answer.status == 200
    assert told(wrong) == (403, "node secret ID does not match. Not registering node.")


async def test_a_node_purged_while_its_registration_is_pending_needs_a_token(guarded):
    api = guarded.api
    api.proposer.gate.clear()
    asking = asyncio.create_task(guarded.put("/v1/nodes", "", registration(NODE_ID)))
    await api.until(lambda: bool(api.proposer.gate._waiters))
    guarded.apply(PurgeNodes(keys=(KEY,), at_ns=1, seed=b"s" * 16))
    api.proposer.gate.set()

    assert told(await asking) == DENIED
    assert api.replica.state().node(KEY) is None


async def test_a_batch_without_a_token_registers_only_known_nodes(guarded):
    nodes = [node_body(NODE_ID), node_body(NEW_NODE)]
    answer = await guarded.put("/v1/nodes", "", {"Nodes": nodes})

    assert answer.status == 200
    assert [one["Error"] for one in answer.json["Results"]] == ["", "Permission denied"]
    assert guarded.api.replica.state().node(node_key(NEW_NODE)) is None


async def test_a_heartbeat_needs_the_node_secret_and_no_token(guarded):
    sent = {"SecretID": SECRET, "Status": "ready"}

    assert (await guarded.put(f"{NODE_PATH}/heartbeat", "", sent)).status == 200
    assert (await guarded.put(f"{NODE_PATH}/heartbeat", WRITER)).status == 400
    proof = await guarded.put(f"{NODE_PATH}/heartbeat", SECRET, {"Status": "ready"})
    assert proof.status == 200
    other = {"SecretID": OTHER_SECRET}
    assert (await guarded.put(f"{NODE_PATH}/heartbeat", WRITER, other)).status == 403


WRONG = "11111111-2222-3333-4444-555555555555"
AS_AGENTS = (
    ("heartbeat", {"SecretID": WRONG, "Status": "ready"}),
    ("events", {"SecretID": WRONG, "NodeEvents": [{"Message": "x"}]}),
    (
        "allocations",
        {"SecretID": WRONG, "Alloc": [{"ID": WRONG, "ClientStatus": "running"}]},
    ),
)


@pytest.mark.sweep
@pytest.mark.parametrize(("what", "sent"), AS_AGENTS)
async def test_agent_routes_do_not_reveal_to_an_unauthorized_caller_whether_a_node_exists(
    guarded, what, sent
):
    for kind in ("none", "unknown", "deny"):
        known, unknown = [
            await guarded.put(f"/v1/node/{node_id}/{what}", KINDS[kind], sent)
            for node_id in (NODE_ID, UNKNOWN_ID)
        ]
        assert told(known) == told(unknown) == (403, "node secret ID does not match")
        assert known.headers == unknown.headers
    for kind in ("read", "other agent"):
        answer = await guarded.put(f"{NODE_PATH}/{what}", KINDS[kind], sent)
        assert told(answer) == (403, "node secret ID does not match")


@pytest.mark.slow
async def test_a_forbidden_record_is_answered_like_a_missing_record(guarded):
    """Of all routes with an id, for who may do nothing, or something in another namespace."""
    evaluations = guarded.api.replica.state().evaluations.values()
    allocation = guarded.allocation_of("web")
    known_and_unknown = {
        "acl": ("reading", "writing-2"),
        "allocation": (allocation, UNKNOWN_ID),
        "client": (f"{allocation}/stats", f"{UNKNOWN_ID}/stats"),
        "evaluation": (
            next(one.id for one in evaluations if one.job_id == "web"),
            UNKNOWN_ID,
        ),
        "job": ("web", "no-web"),
        "namespace": ("default", "no-default"),
        "node": (NODE_ID, UNKNOWN_ID),
    }
    secrets = ("", KINDS["deny"], guarded.may(team=IN_TEAM))

    async def answers(route, method, secret):
        found = set()
        for id_ in known_and_unknown[route.name.partition(".")[0]]:
            path = re.sub("[:*]id", id_, route.path)
            answer = await guarded.ask(method, f"{path}?namespace=team", secret, {})
            found.add((answer.status, answer.text.replace(id_.partition("/")[0], "")))
        return found

    routes = [
        route
        for route in ROUTES
        if route.path.count("id") and route.name.partition(".")[0] in known_and_unknown
    ]
    telling = {
        route.name
        for route in routes
        for method in route.methods
        for secret in secrets
        if len(await answers(route, method, secret)) > 1
    }

    assert len(routes) > 40
    assert telling == set()


async def test_registering_without_a_token_does_not_reveal_whether_a_node_exists(
    guarded,
):
    ids = (NODE_ID, UNKNOWN_ID)
    nodes = [node_body(node_id, SecretID=WRONG) for node_id in ids]

    alone = [await guarded.put("/v1/nodes", "", {"Node": node}) for node in nodes]
    together = await guarded.put("/v1/nodes", "", {"Nodes": nodes})

    assert [told(answer) for answer in alone] == [DENIED, DENIED]
    assert alone[0].headers == alone[1].headers
    errors = [result["Error"] for result in together.json["Results"]]
    assert errors == ["Permission denied"] * 2


async def test_a_batch_without_a_token_registers_only_the_node_whose_secret_matches(
    guarded,
):
    nodes = [node_body(OTHER_ID, SecretID=WRONG), node_body()]

    answer = await guarded.put("/v1/nodes", "", {"Nodes": nodes})

    assert [one["Error"] for one in answer.json["Results"]] == ["Permission denied", ""]


async def test_a_caller_without_a_token_still_gets_429_from_a_busy_server(guarded):
    guarded.api.services.writing_count = guarded.api.services.config.proposals_max
    body = {"SecretID": SECRET, "NodeEvents": [{}]}

    assert (await guarded.put(f"{NODE_PATH}/events", "", body)).status == 429


async def test_the_agent_of_a_purged_node_is_told_to_register_again(guarded):
    guarded.apply(PurgeNodes(keys=(KEY,), at_ns=1, seed=b"s" * 16))

    beat = await guarded.put(f"{NODE_PATH}/heartbeat", WRITER, {"SecretID": SECRET})
    again = await guarded.put("/v1/nodes", WRITER, registration(NODE_ID))

    assert told(beat) == (404, "node not found")
    assert again.status == 200


async def test_an_agent_reads_all_of_its_own_allocations(guarded):
    node_id, secret = guarded.busy_node()
    path = f"/v1/node/{node_id}/allocations"
    answer = await guarded.get(path, secret)
    (other,) = {SECRET, OTHER_SECRET} - {secret}

    on_node = guarded.api.replica.state().allocations_on(node_key(node_id))
    assert on_node
    assert {one["ID"] for one in answer.json} == {one.id for one in on_node}
    assert told(await guarded.get(path, other)) == NOT_FOUND


async def test_a_node_secret_is_refused_for_a_short_or_malformed_node_id(guarded):
    """The path names a node by all of its id, and nothing else is the agent's own."""
    short = await guarded.put(f"/v1/node/{NODE_ID[:8]}/drain", SECRET, DRAIN)
    nonsense = await guarded.put("/v1/node/x/drain", SECRET, DRAIN)

    assert told(short) == told(nonsense) == NOT_FOUND


# Namespaces


async def test_lists_with_the_wildcard_namespace_show_only_readable_namespaces(guarded):
    secret = guarded.may(team=IN_TEAM)

    for path in ("jobs", "allocations", "evaluations"):
        answer = await guarded.get(f"/v1/{path}?namespace=*", secret)
        found = {one["Namespace"] for one in answer.json}
        assert (answer.status, found) == (200, {"team"}), path
        all_of_it = await guarded.get(f"/v1/{path}?namespace=*", KINDS["management"])
        assert {one["Namespace"] for one in all_of_it.json} == {"default", "team"}
        assert told(await guarded.get(f"/v1/{path}", secret)) == DENIED
        team = await guarded.get(f"/v1/{path}?namespace=team", secret)
        assert len(team.json) == len(answer.json)


@pytest.mark.sweep
@pytest.mark.parametrize("path", ["jobs", "job/new", "job/new/plan", "validate/job"])
async def test_submitting_a_job_needs_the_right_in_its_target_namespace(guarded, path):
    secret = guarded.may(team='namespace "team" { policy = "write" }')

    async def sent(namespace, query=""):
        body = {"Job": job_body("new", Namespace=namespace)}
        answer = await guarded.put(f"/v1/{path}{query}", secret, body)
        return answer.status, answer.text if answer.status == 403 else ""

    assert await sent("team") == await sent("default", "?namespace=team") == (200, "")
    assert await sent("default") == await sent(None) == DENIED
    assert await sent("team", "?namespace=default") == DENIED
    jobs = guarded.api.replica.state().jobs
    assert ("default", "new") not in jobs


@pytest.mark.slow
async def test_a_page_of_all_namespaces_is_filled_with_readable_records(guarded):
    for number in range(3):
        await guarded.run_job(f"team-{number}", "team")
        await guarded.run_job(f"default-{number}")
    secret = guarded.may(team=IN_TEAM)

    for path in ("jobs", "allocations", "evaluations"):
        query = "?namespace=*&per_page=2"
        first = await guarded.get(f"/v1/{path}{query}", secret)
        token = first.headers["x-nomad-nexttoken"]
        second = await guarded.get(f"/v1/{path}{query}&next_token={token}", secret)
        entries = first.json + second.json
        assert [one["Namespace"] for one in entries] == ["team"] * 4, path
        assert len({one["ID"] for one in entries}) == 4


async def test_a_blocking_list_also_wakes_on_records_that_it_hides(guarded):
    secret = guarded.may(team=IN_TEAM)
    before = await guarded.get("/v1/allocations?namespace=*", secret)
    path = f"/v1/allocations?namespace=*&index={before.index}&wait=60s"
    reading = asyncio.create_task(guarded.get(path, secret))
    await guarded.api.until_waiting()
    await guarded.run_job("other")

    after = await reading
    assert after.index > before.index
    assert after.json == before.json


async def test_a_nodes_allocation_list_has_only_readable_namespaces(guarded):
    secret = guarded.may(team=IN_TEAM, nodes='node { policy = "read" }')
    state = guarded.api.replica.state()
    for node_id in (NODE_ID, OTHER_ID):
        answer = await guarded.get(f"/v1/node/{node_id}/allocations", secret)
        on_node = state.allocations_on(node_key(node_id))
        seen = {one.id for one in on_node if one.namespace == "team"}
        assert {one["ID"] for one in answer.json} == seen
        if on_node:
            assert answer.index >= max(one.modify_index for one in on_node)

    nothing = guarded.may(nodes='node { policy = "read" }')
    answer = await guarded.get(f"{NODE_PATH}/allocations", nothing)
    assert told(answer) == (200, "[]")
    jobs_only = guarded.may(team=IN_TEAM)
    assert told(await guarded.get(f"{NODE_PATH}/allocations", jobs_only)) == DENIED


async def test_an_unreadable_allocation_is_404_like_a_missing_allocation(guarded):
    secret = guarded.may(team=IN_TEAM)
    hidden = guarded.allocation_of("web")
    answer = await guarded.get(f"/v1/allocation/{hidden}", secret)
    missing = await guarded.get(f"/v1/allocation/{UNKNOWN_ID}", secret)

    assert told(answer) == told(missing) == (404, "alloc not found")
    assert answer.index == missing.index
    seen = guarded.allocation_of("team-web")
    assert (await guarded.get(f"/v1/allocation/{seen}", secret)).status == 200
    assert (await guarded.get(f"/v1/allocation/{hidden}", SECRET)).status == 200


@pytest.mark.slow
async def test_a_blocking_read_of_an_unreadable_allocation_does_not_wake_on_its_change(
    guarded,
):
    secret = guarded.may(team=IN_TEAM)
    hidden = guarded.allocation_of("web")
    index = (await guarded.get(f"/v1/allocation/{hidden}", secret)).index
    path = f"/v1/allocation/{hidden}?index={index}&wait=1s"
    reading = asyncio.create_task(guarded.get(path, secret))
    await guarded.api.until_waiting()
    stopped = await guarded.put(f"/v1/allocation/{hidden}/stop", WRITER)
    assert stopped.status == 200
    await asyncio.sleep(0)
    assert guarded.api.gauge("nodestate_api_waiters") == 1

    await guarded.api.pass_time(reading, 5)
    assert (await reading).status == 404


LIFECYCLE = 'namespace "team" { capabilities = ["alloc-lifecycle"] }'


async def test_stopping_an_allocation_needs_alloc_lifecycle_in_its_namespace(guarded):
    secret = guarded.may(team=LIFECYCLE)
    reader = guarded.may(
        team=LIFECYCLE, default='namespace "default" { policy = "read" }'
    )
    hidden = guarded.allocation_of("web")
    seen = guarded.allocation_of("team-web")

    async def stop(id_, secret):
        return await guarded.put(f"/v1/allocation/{id_}/stop", secret)

    assert told(await stop(hidden, READER)) == DENIED
    assert told(await stop(UNKNOWN_ID, READER)) == DENIED
    assert told(await stop(hidden, secret)) == (404, "alloc not found")
    assert told(await stop(UNKNOWN_ID, secret)) == (404, "alloc not found")
    assert told(await stop(hidden, reader)) == DENIED
    assert (await stop(seen, secret)).status == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("left", "expected"),
    [
        ('namespace "default" { policy = "read" }', DENIED),
        ('namespace "default" { policy = "deny" }', (404, "alloc not found")),
    ],
)
async def test_a_pending_allocation_stop_is_refused_once_its_capability_is_revoked(
    guarded, left, expected
):
    lifecycle = 'namespace "default" { capabilities = ["alloc-lifecycle"] }'
    guarded.apply(put_policies(team=LIFECYCLE, here=lifecycle))
    guarded.apply(put_tokens(new_token(9, policies=("team", "here"))))
    id_ = guarded.allocation_of("web")

    answer = await put_while(
        guarded,
        secret_of(9),
        put_policies(here=left),
        path=f"/v1/allocation/{id_}/stop",
        body=None,
    )

    assert told(answer) == expected
    marked = guarded.api.replica.state().allocations[id_].desired_transition
    assert not marked.migrate


async def test_stopping_an_unknown_allocation_uses_read_index_before_the_404(guarded):
    secret = guarded.may(team=LIFECYCLE)
    guarded.api.replica.linearizable_deadlines_s.clear()

    answer = await guarded.put(f"/v1/allocation/{UNKNOWN_ID}/stop", secret)

    assert answer.status == 404
    assert guarded.api.replica.linearizable_deadlines_s


SUBMITTING = {
    "register-job": ("PUT", "/v1/jobs", {"Job": job_body()}),
    "plan-job": ("PUT", "/v1/job/web/plan", {"Job": job_body()}),
    "evaluate-job": ("PUT", "/v1/job/web/evaluate", {"JobID": "web"}),
    "deregister-job": ("DELETE", "/v1/job/web", None),
    "purge-job": ("DELETE", "/v1/job/web?purge=true", None),
}


@pytest.mark.slow
async def test_each_part_of_submit_job_has_its_own_capability(guarded):
    """Words of Nomad 2.0."""
    allowed = {}
    for word in (*SUBMITTING, "submit-job", "read-job"):
        rules = f'namespace "default" {{ capabilities = ["{word}"] }}'
        secret = guarded.may(rules=rules)
        answers = {
            capability: await guarded.ask(method, path, secret, body)
            for capability, (method, path, body) in SUBMITTING.items()
        }
        allowed[word] = {name for name, one in answers.items() if one.status == 200}
        assert {one.status for one in answers.values()} <= {200, 403}

    assert allowed == {
        **{word: {word} for word in SUBMITTING},
        "submit-job": {*SUBMITTING},
        "read-job": set(),
    }


async def test_an_evaluation_is_read_in_its_own_namespace(guarded):
    evaluations = guarded.api.replica.state().evaluations.values()
    by_namespace = {one.namespace: one.id for one in evaluations}
    secret = guarded.may(default='namespace "default" { policy = "read" }')

    for tail in ("", "/allocations"):
        own = f"/v1/evaluation/{by_namespace['default']}{tail}"
        assert (await guarded.get(own, secret)).status == 200
        hidden, unknown = [
            await guarded.get(f"/v1/evaluation/{id_}{tail}", secret)
            for id_ in (by_namespace["team"], UNKNOWN_ID)
        ]
        assert told(hidden) == told(unknown)
        assert told(await guarded.get(f"{own}?namespace=team", secret)) == DENIED


@pytest.mark.slow
async def test_the_drain_view_names_only_jobs_that_the_token_may_read(guarded):
    secret = guarded.may(team=IN_TEAM, nodes='node { policy = "read" }')
    for number in range(4):
        await guarded.run_job(f"more-{number}", "team" if number % 2 else "default")

    path = f"/v1/node/{guarded.busy_node()[0]}/drain"
    all_of_it = (await guarded.get(path, KINDS["management"])).json["Groups"]
    answer = await guarded.get(path, secret)
    groups = answer.json["Groups"]

    assert {one["Namespace"] for one in all_of_it} == {"default", "team"}
    assert len(groups) == len(all_of_it)
    for shown, whole in zip(groups, all_of_it, strict=True):
        if whole["Namespace"] == "team":
            assert shown == whole
            continue
        assert (shown["Namespace"], shown["JobID"], shown["TaskGroup"]) == ("", "", "")
        for name in ("Moving", "Next", "Waiting"):
            assert shown[name] == [""] * len(whole[name])
            assert not any(id_ in answer.text for id_ in whole[name])
    hidden = [one["JobID"] for one in all_of_it if one["Namespace"] != "team"]
    body = {"NodeIDs": [guarded.busy_node()[0]]}
    preview = await guarded.put("/v1/nodes/preview", secret, body)
    assert {one["Namespace"] for one in preview.json["Allocations"]} == {"", "team"}
    unnamed = [one for one in preview.json["Groups"] if one["Namespace"] != "team"]
    assert {one["JobID"] + one["TaskGroup"] + one["Advice"] for one in unnamed} == {""}
    assert not any(f'"{id_}' in answer.text + preview.text for id_ in hidden)


async def test_missing_allocations_are_listed_without_names_for_a_token_without_read_job(
    guarded,
):
    secret = guarded.may(nodes='node { policy = "write" }')
    node_id = guarded.busy_node()[0]
    ids = [
        one.id for one in guarded.api.replica.state().allocations_on(node_key(node_id))
    ]
    for id_ in ids:
        await guarded.put(f"/v1/allocation/{id_}/stop", KINDS["management"], None)

    path = f"/v1/node/{node_id}/drain?missing=true"
    whole = (await guarded.get(path, KINDS["management"])).json["Missing"]
    shown = (await guarded.get(path, secret)).json["Missing"]

    assert [bool(one["Name"]) for one in whole] == [True] * len(ids)
    blank = {"Name": "", "Namespace": "", "ID": "", "FromID": ""}
    assert shown == [one | blank for one in whole]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("rule", "is_read_only", "status"),
    [
        (None, True, 403),
        ('host_volume "certs" { policy = "read" }', True, 200),
        ('host_volume "certs" { policy = "read" }', False, 403),
        ('host_volume "certs" { policy = "write" }', False, 200),
        ('host_volume "c*" { capabilities = ["mount-readwrite"] }', True, 200),
        ('host_volume "certs" { policy = "deny" }', True, 403),
    ],
)
async def test_a_job_with_a_host_volume_needs_the_submitters_right_to_that_volume(
    guarded, rule, is_read_only, status
):
    rules = {"submit": 'namespace "default" { policy = "write" }'}
    secret = guarded.may(**rules, **({"volume": rule} if rule else {}))
    volume = {"Name": "v", "Type": "host", "Source": "certs", "ReadOnly": is_read_only}
    group = group_body(Volumes={"v": volume})
    body = {"Job": job_body("mounting", TaskGroups=[group])}

    assert (await guarded.put("/v1/jobs", secret, body)).status == status


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("policy", "mount", "status"),
    [
        ("read", {"PropagationMode": "bidirectional"}, 403),
        ("read", {"propagationmode": "bidirectional", "ReadOnly": True}, 403),
        ("read", {"PropagationMode": "host-to-task"}, 200),
        ("read", {"PropagationMode": "bidirectional", "Volume": "own"}, 200),
        ("read", {}, 200),
        ("write", {"PropagationMode": "bidirectional"}, 200),
    ],
)
async def test_a_bidirectional_mount_needs_readwrite(guarded, policy, mount, status):
    secret = guarded.may(
        submit='namespace "default" { policy = "write" }',
        certs=f'host_volume "certs" {{ policy = "{policy}" }}',
        own='host_volume "own" { policy = "write" }',
    )
    volumes = {
        name: {"Type": "host", "Source": source, "ReadOnly": True}
        for name, source in (("v", "certs"), ("own", "own"))
    }
    group = group_body(Volumes=volumes)
    mounts = [{"Volume": "v", "Destination": "/v"} | mount]
    group["Tasks"] += [group["Tasks"][0] | {"Name": "second", "VolumeMounts": mounts}]
    body = {"Job": job_body("mounting", TaskGroups=[group])}

    assert (await guarded.put("/v1/jobs", secret, body)).status == status


async def test_a_pending_job_is_refused_once_its_host_volume_right_is_revoked(guarded):
    submit = 'namespace "default" { policy = "write" }'
    volume_rule = 'host_volume "certs" { policy = "write" }'
    guarded.apply(put_policies(submit=submit, volume=volume_rule))
    guarded.apply(put_tokens(new_token(9, policies=("submit", "volume"))))
    volume = {"Name": "v", "Type": "host", "Source": "certs"}
    job = job_body("mounting", TaskGroups=[group_body(Volumes={"v": volume})])

    answer = await put_while(
        guarded,
        secret_of(9),
        put_policies(volume=volume_rule.replace("write", "deny")),
        path="/v1/jobs",
        body={"Job": job},
    )

    assert told(answer) == DENIED
    assert ("default", "mounting") not in guarded.api.replica.state().jobs


# What an agent may do by its node's SecretID


@pytest.mark.parametrize(
    "body", [{"DrainSpec": None, "MarkEligible": True}, {"DrainSpec": None}]
)
async def test_an_agent_does_not_end_the_drain_of_its_node(guarded, body):
    assert (await guarded.put(f"{NODE_PATH}/drain", WRITER, DRAIN)).status == 200

    assert told(await guarded.put(f"{NODE_PATH}/drain", SECRET, body)) == DENIED

    node = guarded.api.replica.state().node(KEY)
    assert node.is_draining


async def test_a_pending_drain_with_a_replaced_nodes_secret_does_not_drain_the_new_node(
    guarded,
):
    replica = guarded.api.replica
    known = replica.state().node(KEY)
    assert known is not None
    request = request_bytes(
        "PUT", f"{NODE_PATH}/drain", DRAIN, {"X-Nomad-Token": SECRET}
    )
    async with guarded.api.connected() as (reader, writer):
        # The body comes late.
        writer.write(request[:-1])
        permitted = guarded.api.proposer.commands[-1]
        await guarded.get("/v1/nodes", READER)
        guarded.apply(PurgeNodes(keys=(KEY,), at_ns=1, seed=bytes(16)))
        new = Registration(KEY, known, bytes(32))
        guarded.apply(RegisterNodes(registrations=(new,), at_ns=1, seed=bytes(16)))
        assert guarded.api.proposer.commands[-1] is permitted
        writer.write(request[-1:])
        answer = await read_answer(reader)

    assert answer.status == 403
    node = replica.state().node(KEY)
    assert not node.is_draining


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/nodes", {"Node": node_body(UNKNOWN_ID)}),
        ("/v1/nodes", {"Nodes": [node_body(UNKNOWN_ID), node_body(SecretID=uuid(9))]}),
        (f"{NODE_PATH}/events", {"SecretID": uuid(9), "NodeEvents": [{}]}),
        (
            f"{NODE_PATH}/allocations",
            {
                "SecretID": uuid(9),
                "Alloc": [{"ID": uuid(1), "ClientStatus": "running"}],
            },
        ),
    ],
)
async def test_a_write_without_a_token_or_the_nodes_secret_is_never_proposed(
    guarded, path, body
):
    proposed = len(guarded.api.proposer.commands)

    answer = await guarded.put(path, "", body, Idempotency_Key="k")

    errors = (
        [one["Error"] for one in answer.json["Results"]] if answer.status == 200 else []
    )
    assert answer.status == 403 or errors == ["Permission denied"] * 2
    assert len(guarded.api.proposer.commands) == proposed


async def test_the_drain_view_warns_of_a_paused_scheduler_without_operator_read(
    guarded,
):
    settings, secret = (
        "/v1/operator/scheduler/configuration",
        guarded.may(nodes='node { policy = "read" }'),
    )
    await guarded.put(settings, KINDS["management"], {"PauseEvalBroker": True})

    view = await guarded.get(f"{NODE_PATH}/drain", secret)

    assert (await guarded.get(settings, secret)).status == 403
    assert "the scheduler is paused" in view.headers["x-nodestate-warning"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("capability", "path", "status", "is_namesake"),
    [
        ("read-job", "web/scale", 200, True),
        ("read-job", "web/history", 200, True),
        ("read-job", "web/submission", 200, True),
        ("read-job", "web/submission?version=0", 404, False),
        ("read-job", "web/stable", 200, True),
        ("read-job-scaling", "web/scale", 200, False),
        ("read-job-scaling", "web%2Fscale", 403, False),
        ("read-job-scaling", "web/history", 403, False),
        ("read-job-scaling", "web/submission", 403, False),
        ("read-job-scaling", "web/stable", 403, False),
        ("list-jobs", "web/scale", 403, False),
    ],
)
async def test_a_job_whose_id_ends_like_an_action_is_shown_only_with_read_job(
    guarded, capability, path, status, is_namesake
):
    id_ = unquote(path).partition("?")[0]
    await guarded.run_job(id_)
    rules = f'namespace "default" {{ capabilities = ["{capability}"] }}'
    answer = await guarded.get(f"/v1/job/{path}", guarded.may(some=rules))
    assert (answer.status, f'"ID":"{id_}"' in answer.text) == (status, is_namesake)


async def test_a_blocking_read_of_a_job_named_like_scale_is_403_once_read_job_is_revoked(
    guarded,
):
    await guarded.run_job("web/scale")
    rules = 'namespace "default" { capabilities = ["read-job", "read-job-scaling"] }'
    secret, api = guarded.may(some=rules), guarded.api
    path = f"/v1/job/web/scale?index={api.replica.applied_index()}"
    asking = asyncio.create_task(guarded.get(path, secret))
    await api.until(lambda: api.services.waiting_count == 1)
    guarded.apply(put_policies(**{"some-21": rules.replace('"read-job", ', "")}))
    assert (await asking).status == 403


async def test_a_token_sees_only_the_failures_of_jobs_that_it_may_read(guarded):
    state = guarded.api.replica.state()
    failed = [
        replace(one, client_status="failed") for one in state.allocations.values()
    ]
    for one in failed:
        state.put(State.allocations, one)
    ids = {
        name: {one.id for one in failed if one.namespace == name}
        for name in ("default", "team")
    }
    path = "/v1/jobs/failures"

    of_team = await guarded.get(f"{path}?namespace=*", guarded.may(team=IN_TEAM))
    of_default = await guarded.get(path, KINDS["management"])

    assert set(of_team.json) == ids["team"] != set()
    assert set(of_default.json) == ids["default"] != set()
