"""A minimal stand-in for a node's agent, for tests against a real server."""

import threading
import uuid

from tests.build import node_body
from tests.waiting import read_until

HOUR_NS = 3_600_000_000_000


class Agent:
    """Sends a server the requests about one node, which has its own id and secret."""

    def __init__(self, server, node_id=""):
        self.server = server
        self.id = node_id or str(uuid.uuid4())
        self.secret = str(uuid.uuid4())
        self.path = f"/v1/node/{self.id}"

    def body(self, **fields):
        """Return a registration's body; `fields` have Nomad's names, and `None` omits one."""
        return {"Node": node_body(self.id, **{"SecretID": self.secret, **fields})}

    def register(self, **fields):
        return self.server.put("/v1/nodes", self.body(**fields))

    def heartbeat(self, status="ready", **fields):
        body = {"SecretID": self.secret, "Status": status, **fields}
        sent = {key: value for key, value in body.items() if value is not None}
        return self.server.put(f"{self.path}/heartbeat", sent)

    def emit(self, *messages):
        events = [{"Message": message, "Subsystem": "Driver"} for message in messages]
        body = {"SecretID": self.secret, "NodeEvents": events}
        return self.server.put(f"{self.path}/events", body)

    def set_eligibility(self, word):
        return self.server.put(f"{self.path}/eligibility", {"Eligibility": word})

    def drain(self, spec, **fields):
        return self.server.put(f"{self.path}/drain", {"DrainSpec": spec, **fields})

    def purge(self):
        return self.server.put(f"{self.path}/purge")

    def read(self):
        """Return the node as it is now."""
        return self.server.get(self.path).json

    def settled(self):
        """Return the node once it is not draining."""
        return self.read_until(lambda node: not node["Drain"])

    def read_until(self, condition):
        """Read the node until `condition` holds for it, and return it."""
        return read_until(self.read, condition)

    def messages(self):
        """Return the messages of the node's events, oldest first."""
        return [event["Message"] for event in self.read()["Events"]]


def registered(server, node_id="", **fields):
    """Return the agent of a node that has just been registered."""
    agent = Agent(server, node_id)
    answer = agent.register(**fields)
    assert answer.status == 200, answer.text
    return agent


def read_during(server, path, write):
    """Start a blocking query, call `write` while it waits, and return the query's answer."""
    answers = []
    reader = threading.Thread(target=lambda: answers.append(server.get(path)))
    reader.start()
    server.wait_for_reader(reader)
    write()
    reader.join()
    return answers[0]
