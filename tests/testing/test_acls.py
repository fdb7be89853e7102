"""Tests the fixtures and `nodestate test` on clusters with ACLs."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import closing
from urllib.request import Request, urlopen

import pytest

from nodestate.client import SyncClient
from nodestate.errors import ResponseError
from nodestate.testing import At, given_faults, running_cluster, simulated_cluster
from nodestate.testing.programs import Program
from nodestate.testing.proxy import Exchange
from nodestate.testing.sharing import SharedCluster
from tests.cli.conftest import run_command
from tests.local.fleets import OF_NOMAD
from tests.other_project import run

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow
needs_curl = pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")

READS_NODES = 'node { policy = "read" }'
CURL = 'curl -fsS -H "X-Nomad-Token: $NOMAD_TOKEN" "$NOMAD_ADDR/v1/'
LIST = f'{CURL}nodes" >/dev/null'
REGISTER = f"""{CURL}namespace/team" -d '{{"Name": "team"}}'"""


def names(urls, token):
    with SyncClient(urls, token=token) as client:
        return [one.name for one in client.nodes.list()]


@pytest.mark.parametrize("start", [running_cluster, simulated_cluster])
def test_a_cluster_with_acls_works_with_its_management_token(start):
    with start(1, acl=True) as cluster:
        cluster.add_node(Name="kept")
        cluster.checkpoint()
        cluster.run_agents(1)
        token = cluster.token_for(READS_NODES)
        assert len(names(cluster.urls, token)) == len(cluster.every_state()[-1]) == 2
        with (
            SyncClient(cluster.urls, token=token) as tool,
            pytest.raises(ResponseError) as refusal,
        ):
            tool.nodes.set_eligibility("kept", "ineligible")
        assert refusal.value.need == "node:write"

        cluster.rewind()

        assert names(cluster.urls, cluster.token) == ["kept"]
        for refused in token, "":
            with pytest.raises(ResponseError, match="403"):
                names(cluster.urls, refused)


def test_a_snapshot_without_tokens_gets_acls():
    with simulated_cluster(1, snapshot=OF_NOMAD, acl=True) as cluster:
        assert names(cluster.urls, cluster.token_for(READS_NODES)) == ["a1"]


def test_a_later_start_does_not_bootstrap_again():
    with simulated_cluster(3, acl=True) as cluster:
        cluster.kill_leader()
        cluster.start()

        assert cluster.client.acl.own_token().type == "management"


def test_acls_cannot_be_both_on_and_off():
    with (
        pytest.raises(ValueError, match="acl=True contradicts the setting acl_enabled"),
        running_cluster(acl=True, settings={"acl_enabled": False}),
    ):
        pass


def test_a_token_needs_acls():
    with simulated_cluster(1) as cluster, pytest.raises(RuntimeError, match="acl=True"):
        cluster.token_for(READS_NODES)


@pytest.mark.release
@pytest.mark.parametrize("virtual_time", [True, False])
@pytest.mark.parametrize("fault", ["kill", "wipe"])
def test_a_schedule_of_faults_runs_with_acls(virtual_time, fault):
    @given_faults(
        acl=True, virtual_time=virtual_time, replay=[At(1, fault, server="server3")]
    )
    def lists(cluster, faults):
        cluster.add_node(Name="web1")
        token = cluster.token_for(READS_NODES)
        with faults:
            assert names(cluster.urls, token) == ["web1"]
        assert os.environ["NOMAD_TOKEN"] == cluster.token

    lists()


def test_a_shared_cluster_outlives_the_deletion_of_its_management_token():
    with closing(SharedCluster(1, None, acl=True)) as shared:
        acl = shared.take().client.acl
        acl.delete_token(acl.own_token().accessor_id)

        shared.tidy()

        assert acl.own_token().type == "management"


def test_the_mark_gives_each_test_acls_without_the_tokens_of_earlier_tests(pytester):
    tests = f"""
        import pytest
        from nodestate.client import SyncClient

        @pytest.mark.nodestate_acl
        @pytest.mark.parametrize("turn", [1, 2])
        def test_with(nodestate_server, turn):
            with SyncClient() as client:
                assert (len(client.acl.tokens()), client.acl.policies()) == (1, [])
            nodestate_server.token_for({READS_NODES!r})

        def test_without(nodestate_server):
            assert nodestate_server.token == ""

        @pytest.mark.nodestate_acl(False)
        def test_mistake(nodestate_server):
            pass
    """

    ran = run(pytester, tests)

    ran.assert_outcomes(passed=3, errors=1)
    ran.stdout.fnmatch_lines(["*TypeError: *nodestate_acl takes no arguments*"])


# The search


@pytest.fixture
def policy(tmp_path):
    path = tmp_path / "policy.hcl"
    path.write_text(READS_NODES)
    return str(path)


def search(*words, script):
    words = ["test", "-nodes=1", "-runs=1", *words, "--", "sh", "-c", script]
    return run_command(words, environment={"PATH": os.environ["PATH"]})


@needs_curl
def test_only_the_tool_gets_the_token_of_the_policy(policy):
    managing = shlex.join(["sh", "-c", REGISTER])
    script = f'{LIST} && {CURL}acl/token/self" | grep -q \'"client"\''

    ran = search(
        "-json",
        "-policy",
        policy,
        "-setup",
        managing,
        "-check",
        managing,
        script=script,
    )

    assert ran.code == 0, ran
    assert f" -policy {policy} " in json.loads(ran.out)["Runs"][0]["Replay"]


@pytest.mark.release
@needs_curl
@pytest.mark.parametrize(
    ("flags", "script", "said"),
    [
        ("", f"{LIST}; {REGISTER}; true", "POST /v1/namespace/team needs management"),
        ("-daemon", REGISTER, "POST /v1/namespace/team needs management"),
        ("-self", f'{CURL}agent/self"', "GET /v1/agent/self needs agent:read"),
    ],
)
def test_a_refusal_without_a_fault_ends_the_search(policy, flags, script, said):
    ran = search("-policy", policy, *flags.split(), script=script)

    assert (ran.code, said in ran.err) == (2, True), ran


@needs_curl
def test_a_tool_that_sends_no_token_fails_the_search_with_acls():
    ran = search("-acl", script=f'{LIST}; curl -s "$NOMAD_ADDR/v1/nodes"')

    assert (ran.code, "GET /v1/nodes needs node:read" in ran.err) == (2, True), ran


@pytest.mark.parametrize(
    ("rules", "said"),
    [
        (None, "No such file"),
        ("", "is empty"),
        ('node { policy = "reed" }', "reed"),
    ],
)
def test_a_bad_policy_starts_nothing(tmp_path, monkeypatch, rules, said):
    monkeypatch.setattr("nodestate.testing.testbed.running_testbed", pytest.fail)
    path = tmp_path / "policy.hcl"
    if rules is not None:
        path.write_text(rules)

    ran = search("-policy", str(path), script="true")

    assert (ran.code, str(path) in ran.err, said in ran.err) == (2, True, True), ran


def test_a_report_has_no_token():
    ran = Program(
        ["/bin/sh", "-c", "echo a $NOMAD_TOKEN"], {"NOMAD_TOKEN": "hush"}
    ).finish(60)
    sent = Exchange(
        "s", "GET", "/v1/nodes", "?next_token=1&X-Nomad-Token=hush&token=hush"
    )

    assert (ran.output, ran.printed) == ("a <token>", "a <token>\n")
    assert "?next_token=1&X-Nomad-Token=<token>&token=<token> " in sent.text()


@pytest.mark.release
def test_the_control_port_gives_tokens_and_a_reset_drops_them(policy):
    words = [
        sys.executable,
        "-m",
        "nodestate",
        "test",
        "-serve",
        "-nodes=0",
        "-policy",
        policy,
    ]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as serving:
        try:
            served = json.loads(serving.stdout.readline())

            def control(name, **body):
                request = Request(
                    f"{served['control']}/{name}", json.dumps(body).encode()
                )
                with urlopen(request) as answer:
                    return json.load(answer)

            control("add_node", Name="web1")
            token = control("token_for", policy='node { policy = "write" }')
            assert names(served["urls"], token) == ["web1"]
            control("reset")

            assert names(served["urls"], served["token"]) == []
            assert names(served["urls"], served["policy_token"]) == []
            with pytest.raises(ResponseError, match="403"):
                names(served["urls"], token)
        finally:
            serving.terminate()
