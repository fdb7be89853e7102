"""Tests the commands that change a node, other than `node drain`."""

import asyncio
import json
import platform

import msgspec
import pytest

from tests.scripted_server import NODE_ID, Answer, node

ELIGIBILITY = f"/v1/node/{NODE_ID}/eligibility"
EVALUATE = f"/v1/node/{NODE_ID}/evaluate"
PURGE = f"/v1/node/{NODE_ID}/purge"


@pytest.fixture
def served(scripted):
    scripted.add_nodes(node())
    for path in (ELIGIBILITY, EVALUATE, PURGE):
        scripted.on(path, Answer({"Index": 9, "NodeModifyIndex": 9, "EvalIDs": None}))
    return scripted


@pytest.mark.parametrize(
    ("flag", "word"), [("-enable", "eligible"), ("--disable", "ineligible")]
)
async def test_eligibility_is_set(served, run, flag, word):
    ran = await run("node eligibility", flag, "f7476465")

    assert ran.out == (
        f'Node "{NODE_ID}" scheduling eligibility set: {word} for scheduling\n'
    )
    assert (ran.code, ran.err) == (0, "")
    assert served.bodies(ELIGIBILITY) == [{"Eligibility": word}]


async def test_eligibility_and_purge_send_the_m_flag_as_the_reason(served, run):
    await run("node eligibility -disable -m fan", NODE_ID)
    await run("node purge -m sold", NODE_ID)

    assert served.bodies(ELIGIBILITY)[0]["Reason"] == "fan"
    assert served.bodies(PURGE) == [{"Reason": "sold"}]


async def test_eligibility_with_self_changes_the_agents_own_node(served, run):
    served.on("/v1/agent/self", Answer({"stats": {"client": {"node_id": NODE_ID}}}))

    assert (await run("node eligibility -disable -self")).code == 0
    assert served.bodies(ELIGIBILITY) == [{"Eligibility": "ineligible"}]


async def test_node_evaluate_lists_the_new_evaluations_or_says_there_are_none(
    served, run
):
    nothing = await run("node evaluate", NODE_ID)
    served.on(EVALUATE, Answer({"Index": 9, "EvalIDs": ["e1", "e2"]}))
    some = await run("node evaluate", NODE_ID)

    assert nothing.out == (
        f'Node "{NODE_ID}" evaluated\nNothing on it needs an evaluation\n'
    )
    assert some.out == (
        f'Node "{NODE_ID}" evaluated\nCreated eval ID: "e1"\nCreated eval ID: "e2"\n'
    )


@pytest.mark.parametrize(
    ("work", "words"),
    [([], " and has no allocations"), (["a", "b"], ", and lose its 2 allocations")],
)
async def test_a_purge_asks_first_with_the_nodes_status_and_work(
    served, run, work, words
):
    served.on(f"/v1/node/{NODE_ID}/drain", Answer({"Groups": [{"Next": work}]}))

    ran = await run("node purge f7476465", typed="n\n")

    assert ran.code == 1
    assert ran.out == (
        f'Are you sure you want to purge node "{NODE_ID}" (web1), which is ready{words}? '
        "[y/N] Canceling purge\n"
    )
    assert served.bodies(PURGE) == []


async def test_a_purge_counts_the_work_on_nomads_servers_too(served, run):
    listed = [{"ID": one, "ClientStatus": one} for one in ("running", "complete")]
    served.on(f"/v1/node/{NODE_ID}/drain", Answer("Invalid method", status=405))
    served.on(f"/v1/node/{NODE_ID}/allocations", Answer(listed))

    ran = await run("node purge f7476465", typed="n\n")

    assert "and lose its 1 allocation?" in ran.out


@pytest.mark.parametrize(
    ("status", "flags", "cas"),
    [("ready", "", "7"), ("down", "", "8"), ("down", "-cas 5", "5")],
)
async def test_a_confirmed_purge_is_only_for_the_status_that_was_shown(
    served, run, status, flags, cas
):
    shown = node(Status="down", ModifyIndex=7)
    now = node(Status=status, ModifyIndex=8)
    served.on(f"/v1/node/{NODE_ID}", Answer(shown), Answer(now))
    served.on(f"/v1/node/{NODE_ID}/drain", Answer({"Groups": []}))

    await run(f"node purge {flags} f7476465", typed="y\n")

    assert [query["cas"] for query in served.queries(PURGE)] == [cas]


async def test_a_purge_of_several_nodes_counts_all_the_work_of_each(served, run):
    group = {"Moving": ["a"], "Next": ["b"], "Waiting": ["c"]}
    served.on(f"/v1/node/{NODE_ID}/drain", Answer({"Groups": [group, group]}))

    ran = await run("node purge -filter", "Name != x", typed="n\n")

    heading, row = ran.out.splitlines()[:2]
    assert heading.endswith("Allocs To Lose")
    assert row.split()[-2:] == ["ready", "6"]


@pytest.mark.parametrize("words", [["-yes", "f7476465"], [NODE_ID]])
async def test_purge_does_not_prompt_with_yes_or_a_full_id(served, run, words):
    ran = await run("node purge", *words)

    assert (ran.code, ran.out) == (0, f'Node "{NODE_ID}" purged\n')
    assert len(served.bodies(PURGE)) == 1


@pytest.mark.parametrize("words", [["eligibility", "-enable"], ["evaluate"], ["purge"]])
async def test_node_writes_with_json_print_the_servers_response(served, run, words):
    ran = await run("node", *words, "-json", NODE_ID)

    written = json.loads(ran.out)
    assert (written["Index"], written["NodeModifyIndex"]) == (9, 9)


# `node register` and `node heartbeat`.

SECRET = "11111111-1111-4111-8111-111111111111"
FIRST_ID = "00000000-0000-4000-8000-000000000001"
SECOND_ID = "00000000-0000-4000-8000-000000000002"
HEARTBEAT = f"/v1/node/{NODE_ID}/heartbeat"
REGISTERED = {"Index": 9, "NodeModifyIndex": 9, "HeartbeatTTL": 14_250_000_000}


@pytest.fixture
def registering(scripted):
    scripted.on("GET /v1/nodes", Answer([]))
    scripted.on("/v1/nodes", Answer(REGISTERED))
    scripted.on(HEARTBEAT, Answer(REGISTERED))
    return scripted


def registrations(scripted):
    return [one.body for one in scripted.asked if one.method != "GET"]


def sent(registering):
    return registrations(registering)[0]["Node"]


async def test_register_builds_the_node_from_its_flags(registering, run):
    ran = await run(
        *("node", "register", "-id", NODE_ID, "-name", "web1", "-datacenter=eu1"),
        *("-class", "large", "-node-pool", "gpu", "-http-addr", "10.0.0.1:4646"),
        *("-attribute", "kernel.name=linux", "-attribute", "driver.exec=1"),
        *("-meta", "rack=r1", "-cpu", "4000", "-memory", "8192", "-disk", "100"),
        *("-status", "initializing", "-secret-id", SECRET),
    )

    assert ran.out == f'Node "{NODE_ID}" registered\nHeartbeat TTL = 14.25s\n'
    assert (ran.code, ran.err) == (0, "")
    assert sent(registering) == {
        "ID": NODE_ID,
        "SecretID": SECRET,
        "Name": "web1",
        "Datacenter": "eu1",
        "NodeClass": "large",
        "NodePool": "gpu",
        "Status": "initializing",
        "HTTPAddr": "10.0.0.1:4646",
        "Attributes": {"kernel.name": "linux", "driver.exec": "1"},
        "Meta": {"rack": "r1"},
        "NodeResources": {
            "Cpu": {"CpuShares": 4000},
            "Memory": {"MemoryMB": 8192},
            "Disk": {"DiskMB": 100},
        },
        "Resources": {"CPU": 4000, "MemoryMB": 8192, "DiskMB": 100},
    }


@pytest.mark.parametrize(
    "flags", ["", f"-id {NODE_ID}", f"-secret-id {SECRET}", "-file -"]
)
async def test_a_lost_answer_to_a_registration_is_an_unknown_outcome(
    scripted, run, flags
):
    of_proxy = Answer("Bad Gateway", 502, headers={"X-Nodestate-Outcome": ""})
    scripted.on("/v1/nodes", of_proxy)

    ran = await run(f"node register {flags}", typed=f'[{{"ID": "{NODE_ID}"}}]')

    assert ran.code == 3
    assert "whether it was done before you repeat it" in ran.hint
    (body,) = registrations(scripted)
    (asked,) = body.get("Nodes") or [body["Node"]]
    assert f'Node "{asked["ID"]}": outcome unknown' in ran.out
    assert (asked["SecretID"] in ran.out) == (SECRET not in flags)


async def test_an_unknown_outcome_for_a_file_of_nodes_prints_the_secrets_for_a_retry(
    scripted, run
):
    lost = Answer("ask again", 504, headers={"X-Nodestate-Outcome": "unknown"})
    scripted.on("/v1/nodes", lost)
    nodes = [
        {"ID": "a"},
        {"ID": "b", "secretid": SECRET},
        {"External": True, "Name": "c"},
    ]

    ran = await run("node register -file -", typed=json.dumps(nodes))

    assert ran.out.splitlines() == [
        'Node "a": outcome unknown; to repeat, first put this SecretID into the file',
        f"Secret ID     = {FIRST_ID}",
        'Node "b": outcome unknown',
        'Node "c": outcome unknown',
    ]
    assert "refused" not in ran.err


async def test_an_interrupted_registration_shows_its_secret(run, monkeypatch):
    async def interrupt(*_, **__):
        raise asyncio.CancelledError

    shown = []
    monkeypatch.setattr("nodestate.client.nodes.Agents.register", interrupt)
    monkeypatch.setattr(
        "nodestate.cli.terminal.Console.output", lambda _, line: shown.append(line)
    )

    with pytest.raises(asyncio.CancelledError):
        await run("node register")

    assert shown == [
        f'Node "{FIRST_ID}": outcome unknown; to repeat, give this -id and the same secret',
        f"Secret ID     = {SECOND_ID}",
    ]


async def test_only_the_batch_whose_response_was_lost_has_an_unknown_outcome(
    scripted, run, monkeypatch
):
    monkeypatch.setattr("nodestate.cli.inventory.register_requests._BATCH_NODES", 1)
    lost = Answer("ask again", 504, headers={"X-Nodestate-Outcome": "unknown"})
    scripted.on("GET /v1/nodes", Answer([]))
    scripted.on("/v1/nodes", Answer({"Results": [{"ID": "a"}]}), lost)

    ran = await run(
        "node register -json -file -", typed=json.dumps([{"ID": id_} for id_ in "abc"])
    )

    first, second = (body["Nodes"][0] for body in registrations(scripted))
    assert [
        (one["ID"], one["SecretID"], one["Error"]) for one in json.loads(ran.out)
    ] == [
        ("a", first["SecretID"], ""),
        ("b", second["SecretID"], "outcome unknown"),
    ]


@pytest.mark.parametrize(
    "flags",
    [
        f"-id {NODE_ID} -secret-id {SECRET}",
        f"-file - -secret-id {SECRET}",
        "-external -name db1",
    ],
)
async def test_a_naturally_idempotent_registration_sends_no_idempotency_key(
    registering, run, flags
):
    await run(f"node register {flags}", typed=f'{{"ID": "{NODE_ID}"}}')

    assert "Idempotency-Key" not in registering.asked[0].headers


async def test_without_flags_this_machine_is_registered(registering, run):
    ran = await run("node register")

    assert ran.out == (
        f'Node "{FIRST_ID}" registered\n'
        f"Secret ID     = {SECOND_ID}\n"
        "Heartbeat TTL = 14.25s\n"
    )
    assert sent(registering)["ID"] == FIRST_ID
    assert sent(registering)["SecretID"] == SECOND_ID
    assert sent(registering)["Name"] == platform.node()
    assert sent(registering)["Datacenter"] == "dc1"
    assert sent(registering)["Status"] == "ready"
    assert sent(registering)["Attributes"]["kernel.name"] == platform.system().lower()


@pytest.mark.parametrize(
    ("words", "environment", "expected"),
    [
        ([], {"NODESTATE_SECRET_ID": "from-environment"}, "from-environment"),
        (["-secret-id", SECRET], {"NODESTATE_SECRET_ID": "from-environment"}, SECRET),
    ],
)
async def test_a_given_secret_is_not_shown(
    registering, run, words, environment, expected
):
    ran = await run("node register", *words, environment=environment)

    assert sent(registering)["SecretID"] == expected
    assert "Secret" not in ran.out


@pytest.mark.parametrize("wrapped", [False, True])
async def test_register_sends_the_node_of_a_json_file_unchanged(
    registering, run, tmp_path, wrapped
):
    node = {"ID": NODE_ID, "Name": "web1", "SecretID": SECRET, "Unheard": [1]}
    path = tmp_path / "node.json"
    path.write_bytes(msgspec.json.encode({"Node": node} if wrapped else node))

    ran = await run("node register -file", str(path))

    assert ran.out == f'Node "{NODE_ID}" registered\nHeartbeat TTL = 14.25s\n'
    assert sent(registering) == node


async def test_a_node_secret_mismatch_hints_at_secret_id_and_purge(registering, run):
    text = "node secret ID does not match"
    registering.on("/v1/nodes", Answer(f"{text}. Not registering node.", status=403))
    registering.on(f"/v1/node/{FIRST_ID}/heartbeat", Answer(text, status=403))

    for line in "register -file -", f"heartbeat -secret-id {SECRET} {FIRST_ID}":
        ran = await run(f"node {line}", typed='{"ID": "a"}')

        assert "-secret-id" in ran.hint
        assert "node purge" in ran.hint


@pytest.mark.parametrize("wrapped", [False, True])
async def test_register_sends_a_files_nodes_as_a_batch_and_reports_each_result(
    registering, run, wrapped
):
    nodes = [{"ID": "a", "SecretID": SECRET}, {"ID": "b"}]
    results = [
        {"ID": "a", "Error": "", "HeartbeatTTL": 10_000_000_000},
        {"ID": "b", "Error": "missing datacenter for client registration"},
    ]
    registering.on("/v1/nodes", Answer({"Index": 9, "Results": results}))
    typed = msgspec.json.encode({"Nodes": nodes} if wrapped else nodes).decode()

    ran = await run("node register -file -", typed=typed)

    assert ran.code == 1
    assert ran.out == 'Node "a" registered\nHeartbeat TTL = 10s\n'
    assert ran.err == 'Node "b" refused: missing datacenter for client registration\n'
    assert registrations(registering) == [
        {"Nodes": [nodes[0], {"ID": "b", "SecretID": FIRST_ID}]}
    ]


async def test_register_with_json_prints_the_response_and_the_generated_secret(
    registering, run
):
    ran = await run("node register -id", NODE_ID, "-json")

    answer = msgspec.json.decode(ran.out)
    assert answer["ID"] == NODE_ID
    assert answer["SecretID"] == FIRST_ID
    assert answer["HeartbeatTTL"] == 14_250_000_000


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("{", "is not valid JSON: input data was truncated"),
        ("[]", "expected the object of a node, or a list of them"),
        ("[1]", "expected the object of a node, or a list of them"),
        ('"x"', "expected the object of a node, or a list of them"),
        (None, "cannot be read: No such file or directory"),
    ],
)
async def test_a_bad_file_is_named(registering, run, tmp_path, content, text):
    path = tmp_path / "node.json"
    if content is not None:
        path.write_text(content)

    ran = await run("node register -file", str(path))

    assert (ran.code, registering.asked) == (1, [])
    assert ran.err.startswith(f"Error reading nodes: {path}: {text}")


@pytest.mark.parametrize(
    ("words", "environment"),
    [(["-secret-id", SECRET], {}), ([], {"NODESTATE_SECRET_ID": SECRET})],
)
async def test_node_heartbeat_sends_the_secret_and_prints_the_ttl(
    registering, run, words, environment
):
    ran = await run("node heartbeat", *words, NODE_ID, environment=environment)

    assert ran.out == (f'Node "{NODE_ID}" heartbeat accepted\nHeartbeat TTL = 14.25s\n')
    assert registering.bodies(HEARTBEAT) == [{"SecretID": SECRET, "Status": "ready"}]


async def test_node_heartbeat_takes_the_status_and_json_flags(registering, run):
    words = ["-json", "-status", "down", "-secret-id", SECRET, NODE_ID]
    ran = await run("node heartbeat", *words)

    assert msgspec.json.decode(ran.out)["Index"] == 9
    assert registering.bodies(HEARTBEAT)[0]["Status"] == "down"


async def test_a_secret_is_read_from_a_file_or_a_pipe(registering, run, tmp_path):
    path = tmp_path / "secret-id"
    path.write_text(f"{SECRET}\n")

    kept = await run("node heartbeat -secret-id-file", str(path), NODE_ID)
    piped = await run(
        *("node", "heartbeat", "-secret-id-file", "-", NODE_ID), typed=f"{SECRET}\n"
    )
    absent = await run("node heartbeat -secret-id-file", "/none", NODE_ID)

    assert (kept.code, piped.code, absent.code) == (0, 0, 1)
    assert [body["SecretID"] for body in registering.bodies(HEARTBEAT)] == [
        SECRET,
        SECRET,
    ]
    assert "/none: cannot be read" in absent.err
