"""Tests python-nomad's calls for ACLs and events, against three servers that require a token."""

import nomad
import pytest
from nomad.api.exceptions import (
    BadRequestNomadException,
    URLNotAuthorizedNomadException,
    URLNotFoundNomadException,
)

from cluster.workload.fleet import make_node, node_id
from nodestate.client import SyncClient
from nodestate.testing import running_cluster
from tests.cluster.running import SERVING_S, STEADY, kill_all

pytestmark = pytest.mark.slow

ANSWER_S = SERVING_S
READER = {
    "Name": "reader",
    "Description": "may look",
    "Rules": 'node { policy = "read" }',
}


@pytest.fixture(scope="module")
def cluster():
    with running_cluster(3, settings={**STEADY, "acl_enabled": True}) as cluster:
        yield cluster
        kill_all(cluster.processes)


@pytest.fixture(scope="module")
def manager(cluster):
    """The first token, which the package makes."""
    made = nomad.Nomad(address=cluster.url, timeout=ANSWER_S).acl.generate_bootstrap()
    assert isinstance(made, dict)
    return made


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch):
    for name in ("ADDR", "NAMESPACE", "TOKEN", "REGION", "CLIENT_CERT", "CLIENT_KEY"):
        monkeypatch.delenv(f"NOMAD_{name}", raising=False)


@pytest.fixture(params=[0, 1, 2])
def asked(request, cluster, manager):
    """Return how to ask one of the servers as a given token: the leader is among them."""
    url = cluster.urls[request.param]

    def ask(secret=manager["SecretID"]):
        return nomad.Nomad(address=url, token=secret, timeout=ANSWER_S)

    return ask


def test_acl_bootstrap_gives_a_management_token_only_once(asked, manager):
    assert manager["Type"] == "management"
    assert asked().acl.get_self_token()["AccessorID"] == manager["AccessorID"]
    with pytest.raises(BadRequestNomadException, match="bootstrap already done"):
        asked().acl.generate_bootstrap()


def test_policies_are_created_read_updated_and_deleted(asked):
    acl = asked().acl

    assert acl.create_policy("reader", READER).status_code == 200
    assert "reader" in [one["Name"] for one in acl.get_policies()]
    assert acl.get_policy("reader")["Rules"] == READER["Rules"]
    acl.update_policy("reader", {**READER, "Description": "may look around"})
    assert acl.get_policy("reader")["Description"] == "may look around"
    with pytest.raises(BadRequestNomadException):
        acl.create_policy("broken", {"Name": "broken", "Rules": "node {"})
    assert acl.delete_policy("reader")

    with pytest.raises(URLNotFoundNomadException):
        acl.get_policy("reader")


def test_tokens_are_created_enforced_updated_and_deleted(asked):
    acl = asked().acl
    acl.create_policy("reader", READER)

    made = acl.create_token({"Name": "r", "Type": "client", "Policies": ["reader"]})

    assert made["AccessorID"] in [one["AccessorID"] for one in acl.get_tokens()]
    assert acl.get_token(made["AccessorID"])["SecretID"] == made["SecretID"]
    reader = asked(made["SecretID"])
    assert reader.nodes.get_nodes() == []
    with pytest.raises(URLNotAuthorizedNomadException, match="Permission denied"):
        reader.system.initiate_garbage_collection()
    renamed = {"AccessorID": made["AccessorID"], "Name": "s", "Type": "client"}
    changed = acl.update_token(made["AccessorID"], {**renamed, "Policies": ["reader"]})
    assert changed["Name"] == "s"
    assert acl.delete_token(made["AccessorID"])
    with pytest.raises(URLNotAuthorizedNomadException, match="ACL token not found"):
        reader.nodes.get_nodes()
    with pytest.raises(URLNotFoundNomadException):
        acl.get_token(made["AccessorID"])


def test_events_are_streamed(asked, cluster, manager):
    """By a thread of the package's own; each server tells all that was written."""
    with SyncClient(cluster.urls, token=manager["SecretID"]) as client:
        written = client.agents.register(make_node(1))
        stream, is_over, events = asked().event.stream.get_stream(
            index=written.index, topic={"Node": "*"}, timeout=ANSWER_S
        )
        stream.daemon = True
        stream.start()
        seen = events.get(timeout=ANSWER_S)
        is_over.set()
        client.nodes.purge(node_id(1))
        stream.join(ANSWER_S)

    (event,) = seen["Events"]
    assert (event["Topic"], event["Type"]) == ("Node", "NodeRegistration")
    assert event["Key"] == event["Payload"]["Node"]["ID"] == node_id(1)
    assert event["Index"] == seen["Index"] == written.index
    assert not stream.is_alive()
