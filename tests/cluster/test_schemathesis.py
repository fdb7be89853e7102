"""Tests that a real server answers requests drawn from the OpenAPI document as that document says.

Half of the requests are valid by the document and half are not. The server has a node, a job and
ACLs, so that requests get further than an unknown id: most ids in paths are known ones, and a body
is a valid one with some fields replaced by drawn values. The seed is fixed; raise `EXAMPLES` to
try more requests.
"""

import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, seed, settings, strategies as st
from schemathesis import GenerationMode
from schemathesis.checks import CHECKS

from nodestate.local.processes import take_free_ports
from nodestate.wire.problems import NO_LEADER, OUTCOME_UNKNOWN
from tests.build import NODE_ID, SECRET_ID, group_body, job_body, node_body
from tests.cluster.running import STEADY
from tests.real_server import running_server
from tests.runner import sweeps
from tests.server.api.closed_document import closed_document
from tests.server.api.everything import BOOTSTRAP, EVENTS, MANAGER, POLICY, ROLE, TOKEN
from tests.server.api.working import DRIVERS, ROOM
from tests.waiting import until

pytestmark = pytest.mark.release

SEED = 4646
EXAMPLES = {GenerationMode.POSITIVE: 5, GenerationMode.NEGATIVE: 2}
EXAMPLES_OF_OTHER_SPELLING = 1
ANSWER_S = 60.0
FIELDS_DRAWN_MAX = 3

DOCUMENT = closed_document()
SCHEMA = schemathesis.openapi.from_dict(DOCUMENT)
CHECKED = [
    CHECKS.get_one(name)
    for name in (
        "status_code_conformance",
        "content_type_conformance",
        "response_headers_conformance",
        "response_schema_conformance",
    )
]
HEALTH = "/v1/agent/health"
ENDLESS = {"GET /v1/event/stream", "GET /v1/agent/monitor"}
"""Their answers would be waited for; `tests/server/api` has them in front of a judge too."""
OVERLOADED = {503: NO_LEADER, 504: OUTCOME_UNKNOWN}
"""What a server may say that gets no time, as in a full run of the tests."""

GOOD_VALUES = {
    "algo": st.just("aes256-gcm"),
    "deadline": st.just("1h"),
    "filter": st.sampled_from(("CreateIndex != 0", "ModifyIndex == 1")),
    "id": st.sampled_from(("server1", "server9")),
    "namespace": st.just("default"),
    "node": st.just("server1"),
    "node_id": st.just(NODE_ID),
    "prefix": st.sampled_from(("", "f7")),
    "region": st.just("global"),
}
"""Parameters of which hardly anything that is drawn means something."""

NODE = {"Node": node_body(NodeResources=ROOM, Drivers=DRIVERS)}
JOB = {"Job": job_body()}
"""Where each is put when it is gone."""
VARIABLE = {"Items": {"a": "b"}}
ROLLING = {"Update": {"MaxParallel": 1}, "Scaling": {"Min": 0, "Max": 9}}
ROLLED = {"Job": job_body("rolled", TaskGroups=[group_body(Count=1, **ROLLING)])}


class World:
    """A server, and what there is on it."""

    def __init__(self, server):
        self.server = server
        self.session = requests.Session()
        self.url = f"http://{server.address}"
        self.put("/v1/acl/bootstrap", BOOTSTRAP)
        self.session.headers["X-Nomad-Token"] = MANAGER
        self.ids = {}
        self.ports = dict(zip(("address", "http"), take_free_ports(2), strict=True))
        self.asked = set()
        self.succeeded = set()
        self.put("/v1/nodes", NODE)
        self.put("/v1/jobs", ROLLED)
        self.put("/v1/var/app", VARIABLE)
        self.refill()
        until(lambda: self.list("/v1/deployments"))
        self.refill()
        self.snapshot = self.session.get(
            f"{self.url}/v1/operator/snapshot?keyring=true"
        ).content

    def put(self, path, body):
        answer = self.session.put(f"{self.url}{path}", json=body, timeout=ANSWER_S)
        assert answer.status_code == 200, answer.text
        return answer.json() if answer.content else None

    def refill(self):
        """Put back what has been taken away, and look up what things are called."""
        self.put("/v1/nodes", NODE)
        self.put(
            f"/v1/node/{NODE_ID}/heartbeat", {"SecretID": SECRET_ID, "Status": "ready"}
        )
        self.put("/v1/jobs", JOB)
        self.put(f"/v1/acl/policy/{POLICY['Name']}", POLICY)
        roles = {one["Name"]: one["ID"] for one in self.list("/v1/acl/roles")}
        if "r" not in roles:
            roles["r"] = self.put("/v1/acl/role", ROLE)["ID"]
        tokens = [one for one in self.list("/v1/acl/tokens") if one["Type"] == "client"]
        token = tokens[0] if tokens else self.put("/v1/acl/token", TOKEN)
        self.ids = {
            "node": NODE_ID,
            "job": "web",
            "policy": "p",
            "token": token["AccessorID"],
            "role": roles["r"],
            "name": "r",
            "var": "app",
            "pool": "default",
            "namespace": "default",
            **{
                kind: listed[0]["ID"]
                for kind in ("allocation", "evaluation", "deployment")
                if (listed := self.list(f"/v1/{kind}s"))
            },
        }

    def list(self, path):
        answer = self.session.get(f"{self.url}{path}", timeout=ANSWER_S)
        assert answer.status_code == 200, answer.text
        return answer.json()

    def count(self, label, response):
        """Remember which operations have been tried, and which have done something."""
        method, path = label.split()
        if "200" in DOCUMENT["paths"][path][method.lower()]["responses"]:
            self.asked.add(label)
        if response.status_code == 200:
            self.succeeded.add(label)

    def known_id(self, path):
        """Return an id that is good where a path has one."""
        if path.startswith("/v1/deployment/"):
            return self.ids.get("deployment", NODE_ID)
        if path.startswith("/v1/scaling/"):
            return self.list("/v1/scaling/policies")[0]["ID"]
        if path.startswith("/v1/operator/keyring/"):
            made = [self.put("/v1/operator/keyring/rotate", None) for _ in range(2)]
            return made[0]["Key"]["KeyID"]
        kind = path.partition("/{id}")[0].rpartition("/")[2]
        return self.ids.get(kind, NODE_ID)

    def good_body(self, name):
        """Return a body that is good, `None` where anything is."""
        role, token = self.ids["role"], self.ids["token"]
        agents = {"SecretID": SECRET_ID}
        bodies = {
            "nodes.register": NODE,
            "node.drain": {"DrainSpec": {"Deadline": 10**9}},
            "node.eligibility": {"Eligibility": "eligible"},
            "node.heartbeat": agents,
            "node.events": {**agents, "NodeEvents": EVENTS},
            "node.report_allocations": {
                **agents,
                "Alloc": [
                    {"ID": self.ids.get("allocation"), "ClientStatus": "running"}
                ],
            },
            "jobs.register": JOB,
            "job.register": JOB,
            "job.plan": JOB,
            "job.validate": JOB,
            "job.evaluate": {"JobID": "web"},
            "job.scale": {"Count": 2, "Target": {"Group": group_body()["Name"]}},
            "job.stable": {"JobID": "web", "JobVersion": 0, "Stable": True},
            "jobs.parse": {"JobHCL": 'job "web" {}'},
            "variable.write": VARIABLE,
            "namespace.create": {"Name": "team"},
            "namespace.write": {"Name": "default"},
            "node_pools.write": {"Name": "gpu"},
            "node_rule.write": {"Condition": "disk"},
            "search": {"Prefix": "we", "Context": "jobs"},
            "search.fuzzy": {"Text": "we", "Context": "jobs"},
            "join_tokens.create": {"SecretSHA256": "ab" * 32},
            "acl.policy_write": POLICY,
            "acl.role_create": {**ROLE, "Name": "another"},
            "acl.role_update": {**ROLE, "ID": role},
            "acl.token_create": TOKEN,
            "acl.token_update": {**TOKEN, "AccessorID": token},
        }
        return bodies.get(name)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    directory = tmp_path_factory.mktemp("described")
    waits = {"blocking_wait_s_default": 0.02, "blocking_wait_s_max": 0.02}
    with running_server(directory, acl_enabled=True, **STEADY, **waits) as server:
        yield World(server)


class Grounding:
    """How far a drawn request is changed into one that gets somewhere."""

    def __init__(self, world, draw):
        self._world = world
        self._draw = draw

    def apply(self, case):
        # The server dials a new peer: never at an address that was drawn.
        for name, port in self._world.ports.items():
            if name in case.query:
                case.query[name] = f"127.0.0.1:{port}"
        if self._draw.draw(_MOSTLY):
            if case.path_parameters:
                case.path_parameters["id"] = self._world.known_id(case.path)
            for name in case.query:
                if name in GOOD_VALUES:
                    case.query[name] = self._draw.draw(GOOD_VALUES[name])
            if "http" in case.query:
                case.query["id"] = "server9"
            elif "id" in case.query:
                case.query.pop("address", None)
            # What was drawn for one request would be taken for another one's.
            case.headers.pop("Idempotency-Key", None)
        self._ground_body(case)

    def _ground_body(self, case):
        name = _route_name(case.operation)
        if name == "operator.restore_snapshot":
            if self._draw.draw(st.booleans()):
                case.body = self._world.snapshot
            return
        good = self._world.good_body(name)
        if isinstance(case.body, dict) and good is not None:
            case.body = self._mix(good, case.body)

    def _mix(self, good, drawn):
        """Return what is good with some fields as they were drawn, at every level."""
        match good, drawn:
            case dict(), dict():
                chosen = self._some_of(drawn)
                mixed = dict(good)
                for name, value in drawn.items():
                    known = good.get(name)
                    if name in chosen or isinstance(known, dict | list):
                        mixed[name] = self._mix(known, value)
                return mixed
            case [first, *rest], [drawn_first, *_]:
                return [self._mix(first, drawn_first), *rest]
            case _:
                return drawn

    def _some_of(self, drawn):
        if not drawn:
            return set()
        names = st.sets(st.sampled_from(sorted(drawn)), max_size=FIELDS_DRAWN_MAX)
        return self._draw.draw(names)


_MOSTLY = st.sampled_from((True, True, True, False))


def _route_name(operation):
    described = DOCUMENT["paths"][operation.path][operation.method.lower()]
    return str(described["operationId"]).removesuffix(".post").removesuffix(".head")


def operations():
    """Return the operations; those last that take away what others need."""
    found = [result.ok() for result in SCHEMA.get_all_operations()]
    found = [one for one in found if one.label not in ENDLESS]
    found.sort(key=lambda one: (one.method.upper() == "DELETE", "peer" in one.path))
    return [pytest.param(one, id=one.label) for one in found]


def example_counts(operation):
    """Return how many of which kind; what is spelt in two ways is tried in one of them."""
    if operation.method.upper() in {"HEAD", "POST"}:
        return {GenerationMode.POSITIVE: EXAMPLES_OF_OTHER_SPELLING}
    return EXAMPLES


def check_no_defect(case, response):
    """Fail for a defect of the server's: health says 500 of itself, and nothing else does.

    That something is not there (501) is no defect where the document has it.
    """
    status = response.status_code
    if status in OVERLOADED:
        assert response.text == OVERLOADED[status]
    elif status == 500:
        assert case.path == HEALTH, response.text


@pytest.mark.sweep
@pytest.mark.parametrize("operation", operations())
def test_every_generated_request_is_answered_as_the_openapi_document_says(
    world, operation
):
    if operation.method.upper() not in {"GET", "HEAD"}:
        world.refill()
    for mode, count in example_counts(operation).items():

        @seed(SEED)
        @settings(
            max_examples=count,
            database=None,
            deadline=None,
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        )
        @given(case=operation.as_strategy(generation_mode=mode), data=st.data())
        def ask(case, data):
            Grounding(world, data).apply(case)
            response = case.call(
                base_url=world.url, session=world.session, timeout=ANSWER_S
            )
            check_no_defect(case, response)
            case.validate_response(response, checks=CHECKED)
            world.count(operation.label, response)

        ask()


def test_most_operations_have_succeeded_at_least_once(world):
    # No agent is connected here: tests/server/rpc asks those.
    possible = [one for one in world.asked if "/v1/client/" not in one]
    assert len(world.succeeded) > (0.8 if sweeps.is_whole else 0.5) * len(possible)


def test_the_server_is_healthy_and_logged_no_defect_after_the_fuzzing(world):
    assert world.server.is_running()
    assert world.list("/v1/nodes") is not None
    assert world.session.get(f"{world.url}/v1/agent/health").status_code == 200
    for defect in ("request failed", "Traceback"):
        assert defect not in world.server.log()
