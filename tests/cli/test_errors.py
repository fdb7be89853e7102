"""Tests what each command says about wrong arguments, and about a server's refusal."""

import pytest

from nodestate.cli.main import find
from tests.cli.conftest import Ran
from tests.scripted_server import NODE_ID, OTHER_ID, Answer, node
from tests.scripted_work import job_stub

NO_ARGUMENTS = "This command takes no arguments\n"
ONE = "This command takes one argument: "
AT_MOST_ONE = "This command takes either no arguments or one: "
ENABLE_OR_DISABLE = "Either the '-enable' or '-disable' flag must be set"
OR_MONITOR = f"{ENABLE_OR_DISABLE}, unless using '-monitor'\n"
NO_NODE = "Node ID must be specified if -self isn't being used\n"
NO_PLAN = "The -plan flag cannot be used with the '-monitor' or '-disable' flags\n"
NO_STRATEGY = "-disable can't be combined with flags configuring drain strategy\n"
BOTH = "-peer-id a -peer-address h:1"
WRONG_USAGE = {
    "acl bootstrap a b": "This command takes ",
    "acl policy apply a": "This command takes ",
    "acl policy delete a b": ONE,
    "acl policy info": ONE,
    "acl policy list a": NO_ARGUMENTS,
    "acl role create -name=r": "At least one policy name must be specified",
    "acl role create -policy=p": "ACL role name must be specified",
    "acl role create a": NO_ARGUMENTS,
    "acl role delete": f"{ONE}<role id>",
    "acl role info": f"{ONE}<role id>",
    "acl role list a": NO_ARGUMENTS,
    "acl role update -no-merge -name=r id": "At least one policy name",
    "acl role update -no-merge -policy=p id": "ACL role name must be",
    "acl role update id": "Please provide at least one flag",
    "acl token create a": NO_ARGUMENTS,
    "acl token delete": ONE,
    "acl token info": ONE,
    "acl token list a": NO_ARGUMENTS,
    "acl token self a": NO_ARGUMENTS,
    "acl token update a b": ONE,
    "alloc status a1 b2": AT_MOST_ONE,
    "eval list x": NO_ARGUMENTS,
    "job eval": f"{ONE}<job>\n",
    "job status a b": f"{AT_MOST_ONE}<job>\n",
    "job stop a b": f"{ONE}<job>\n",
    "node drain f7": OR_MONITOR,
    "node drain -enable -disable f7": OR_MONITOR,
    "node drain -monitor -enable f7": "The -monitor flag cannot be used with the '-enable' or '-disable' flags\n",
    "node drain -plan -disable f7": NO_PLAN,
    "node drain -plan -monitor f7": NO_PLAN,
    "node drain -enable": NO_NODE,
    "node drain -enable -self f7": NO_NODE,
    "node drain -disable -force f7": NO_STRATEGY,
    "node drain -disable -ignore-system f7": NO_STRATEGY,
    "node drain -enable -deadline 1h -force f7": "-deadline can't be combined with -force or -no-deadline\n",
    "node drain -enable -force -no-deadline f7": "-force and -no-deadline are mutually exclusive\n",
    "node eligibility f7": f"{ENABLE_OR_DISABLE}\n",
    "node eligibility -enable -disable f7": f"{ENABLE_OR_DISABLE}\n",
    "node eligibility -enable": NO_NODE,
    "node eligibility -enable -self a": NO_NODE,
    "node evaluate": f"{ONE}<node>\n",
    "node heartbeat f7": "The node's secret must be given by NODESTATE_SECRET_ID or -secret-id-file;",
    "node heartbeat -secret-id s": f"{ONE}<node>\n",
    **{
        f"node pool {verb}": ONE
        for verb in ("info", "delete", "nodes", "jobs", "apply")
    },
    "node purge": "This command takes one or more nodes, or -filter\n",
    "node register web1": "This command takes no arguments; for a list of machines",
    "node status a b": "This command takes either one or no arguments\n",
    "operator journal": f"{ONE}<data directory>",
    "operator journal a b": f"{ONE}<data directory>",
    "operator raft add-peer x": NO_ARGUMENTS,
    f"operator raft add-peer {BOTH}": "-peer-id, -peer-address and -peer-http are all",
    "operator raft list-peers x": NO_ARGUMENTS,
    "operator raft remove-peer": "An address or id is required for the peer to remove",
    "operator raft remove-peer server3": NO_ARGUMENTS,
    f"operator raft remove-peer {BOTH}": "Cannot give both an address and id",
    "operator raft transfer x": NO_ARGUMENTS,
    f"operator raft transfer {BOTH}": "Cannot give both an address and id",
    "operator snapshot save": f"{ONE}<file>",
    "operator snapshot save a b": f"{ONE}<file>",
    "server members x": NO_ARGUMENTS,
    "system gc now": NO_ARGUMENTS,
    "system reconcile summaries now": NO_ARGUMENTS,
}


@pytest.mark.sweep
@pytest.mark.parametrize("line", WRONG_USAGE)
async def test_wrong_usage_is_named_and_nothing_is_sent(scripted, run, line):
    command, _ = find(line.split())

    ran = await run(line)

    assert (ran.code, ran.out, scripted.asked) == (1, "", [])
    assert ran.err.startswith(WRONG_USAGE[line])
    assert ran.err.endswith(
        f"\nFor additional help try 'nodestate {command.words} -help'\n"
    )


TOO_SHORT = "Identifier must contain at least two characters."
WRONG_VALUES = {
    "alloc status a": TOO_SHORT,
    "eval status e": TOO_SHORT,
    "job run -check-index -1 -": "Error parsing check-index value: it is below 0",
    "node drain -enable -deadline 5 f7": 'Failed to parse deadline "5": time: missing unit in duration "5"',
    "node drain -enable -deadline -5s f7": "A positive drain duration must be given",
    "node drain -enable -deadline 0s f7": "A positive drain duration must be given",
    "node status -quiet -json": "-quiet cannot be used with -verbose or -json",
    "node status -quiet -verbose": "-quiet cannot be used with -verbose or -json",
}


@pytest.mark.sweep
@pytest.mark.parametrize("line", WRONG_VALUES)
async def test_a_wrong_value_is_named_and_nothing_is_sent(scripted, run, line):
    ran = await run(line, typed='{"ID": "web"}')

    assert (ran, scripted.asked) == (Ran(1, "", f"{WRONG_VALUES[line]}\n"), [])


# By command: the path whose request fails, and how the message begins.
NODE = f"node/{NODE_ID}"
REPEATABLE = {
    "acl policy info p": ("acl/policy/p", "Error fetching info on ACL policy"),
    "acl policy list": ("acl/policies", "Error listing ACL policies"),
    "acl role info id": ("acl/role/id", "Error reading ACL role"),
    "acl role list": ("acl/roles", "Error listing ACL roles"),
    "acl role update -name=s id": ("acl/role/id", "Error reading ACL role"),
    "acl token info id": ("acl/token/id", "Error fetching token"),
    "acl token list": ("acl/tokens", "Error listing tokens"),
    "acl token self": ("acl/token/self", "Error fetching self token"),
    "acl token update id": ("acl/token/id", "Error fetching token"),
    "job plan -": ("job/web/plan", "Error during plan"),
    "monitor": ("agent/monitor", "Error starting monitor"),
    "node drain -enable f7": ("nodes", "Error toggling drain mode"),
    "node drain -monitor f7": ("nodes", "Error monitoring node"),
    "node drain -plan f7476465": (f"{NODE}/drain", "Error querying what a drain would do"),
    "node status": ("nodes", "Error querying node status"),
    "node status f747": ("nodes", "Error querying node info"),
    "operator raft list-peers": ("operator/raft/configuration", "Failed to retrieve raft configuration"),
    "server members": ("agent/members", "Error querying servers"),
    f"node heartbeat -secret-id s {NODE_ID}": (f"{NODE}/heartbeat", "Error sending heartbeat"),
    "node register -external -name a": ("nodes", "Error registering node"),
    "system gc": ("system/gc", "Error running system garbage-collection"),
    "system reconcile summaries": ("system/reconcile/summaries", "Error running system summary reconciliation"),
}  # fmt: skip
WRITES = {
    "node register": ("nodes", "Error registering node"),
    "acl bootstrap": ("acl/bootstrap", "Error bootstrapping"),
    "acl policy apply p -": ("acl/policy/p", "Error writing ACL policy"),
    "acl policy delete p": ("acl/policy/p", "Error deleting ACL policy"),
    "acl role create -name=r -policy=p": ("acl/role", "Error creating ACL role"),
    "acl role delete id": ("acl/role/id", "Error deleting ACL role"),
    "acl role update -no-merge -name=s -policy=p id": ("acl/role/id", "Error updating ACL role"),
    "acl token create": ("acl/token", "Error creating token"),
    "acl token delete id": ("acl/token/id", "Error deleting token"),
    "job run -": ("jobs", "Error submitting job"),
    "job stop web": ("job/web", "Error deregistering job"),
    "node drain -enable -yes f7476465": (f"{NODE}/drain", "Error updating drain specification"),
    "node eligibility -enable f7476465": (f"{NODE}/eligibility", "Error updating scheduling eligibility"),
    f"operator raft add-peer {BOTH} -peer-http h:2": ("operator/raft/peer", "Error adding peer"),
    "operator raft remove-peer -peer-id=a": ("operator/raft/peer", "Error removing peer"),
    "operator raft transfer": ("operator/raft/transfer-leadership", "Error transferring leadership"),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("line", REPEATABLE | WRITES)
async def test_a_refusal_is_quoted_and_an_unknown_outcome_exits_with_3(
    scripted, run, line
):
    path, doing = (REPEATABLE | WRITES)[line]
    lost = Answer("ask again", 504, headers={"X-Nodestate-Outcome": "unknown"})
    scripted.add_nodes(node())
    scripted.on("/v1/jobs", Answer([job_stub()]))
    if line in WRITES:
        scripted.on("GET /v1/acl/policy/p", Answer({"Name": "p"}))
    failed = 255 if line == "job plan -" else 1

    for refusal in (Answer("Permission denied", 403), Answer("No cluster leader", 503)):
        scripted.on(f"/v1/{path}", refusal)
        ran = await run(line, typed='{"ID": "web"}')
        quoted = f"Unexpected response code: {refusal.status} ({refusal.body})"
        assert (ran.code, ran.out, ran.err) == (failed, "", f"{doing}: {quoted}\n")

    scripted.on(f"/v1/{path}", lost)
    ran = await run(line, typed='{"ID": "web"}')
    assert ran.code == (3 if line in WRITES else failed)
    assert "504 (ask again)" in ran.err


@pytest.mark.parametrize(
    ("line", "path", "text"),
    [
        ("acl policy list", "acl/policies", "No policies found\n"),
        ("acl token list", "acl/tokens", ""),
        ("alloc status", "allocations", "No allocations placed\n"),
        ("eval list", "evaluations", "No evals found\n"),
        ("job status", "jobs", "No running jobs\n"),
        ("node status", "nodes", "No nodes registered\n"),
    ],
)
async def test_an_empty_list_is_no_error(scripted, run, line, path, text):
    scripted.on(f"/v1/{path}", Answer([]))

    assert await run(line) == Ran(0, text, "")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "kind", "by"),
    [
        ("alloc stop", "allocation", "prefix or id"),
        ("eval status", "evaluation", "prefix or id"),
        ("job status", "job", "prefix or id"),
        ("node drain -enable", "node", "prefix or id"),
        ("node status", "node", "prefix"),
    ],
)
async def test_a_prefix_with_no_match_or_several_matches_is_an_error(
    scripted, run, line, kind, by
):
    scripted.on(f"/v1/{kind}s", Answer([{"ID": NODE_ID}, {"ID": OTHER_ID}]))

    many = await run(line, "f74")
    scripted.on(f"/v1/{kind}s", Answer([]))
    none = await run(line, "f74")

    assert (many.code, many.out, none.code, none.out) == (1, "", 1, "")
    assert many.err.startswith(f"Prefix matched multiple {kind}s\n\nID  ")
    assert many.err.count("\nf7476465") == 2
    assert none.err == f'No {kind}(s) with {by} "f74" found\n'
