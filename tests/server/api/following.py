"""A client's cache of nodes, kept current with `?since=`, and writes that change nodes."""

from urllib.parse import urlencode

from nodestate.fsm.snapshot import StateLoader, encode_pieces
from nodestate.model.command import RegisterNodes, Registration
from tests.build import id_of, key, node

RACK_1 = 'Meta.rack == "r1"'


def nodes_path(**parameters):
    return f"/v1/nodes?{urlencode(parameters)}"


async def put_node(api, number, rack="r1", **fields):
    meta = {"rack": rack}
    return (await api.register(id_of(number), Meta=meta, **fields)).index


def register(api, numbers, rack_of=lambda number: f"r{number % 200}"):
    """Register nodes in one entry, and return its index."""
    some = tuple(
        Registration(key(one), node(one, meta={"rack": rack_of(one)}), b"secret")
        for one in numbers
    )
    return api.replica.apply(
        RegisterNodes(at_ns=1, seed=bytes(16), registrations=some)
    ).index


async def set_closed(api, number, *, is_closed=True):
    body = {"Eligibility": "ineligible" if is_closed else "eligible"}
    return await api.put(f"/v1/node/{id_of(number)}/eligibility", body)


async def purge(api, number):
    return await api.put(f"/v1/node/{id_of(number)}/purge")


def install_snapshot(api, source):
    """Install the state of the API `source` in `api`, by way of a snapshot."""
    loader = StateLoader()
    for piece in filter(None, encode_pieces(source.replica.state().shallow_copy())):
        loader.feed(piece)
    api.replica._index = source.replica.applied_index()
    api.replica.install(loader.finish())


def is_partial(answer):
    assert answer.status == 200, answer.text
    return answer.headers.get("x-nodestate-partial") == "true"


class Cache:
    def __init__(self, **parameters):
        self.parameters = parameters
        self.cursor = "0"
        self.entries = {}

    def path(self, **more):
        return nodes_path(since=self.cursor, **self.parameters, **more)

    def take(self, answer):
        if not is_partial(answer):
            self.entries = {}
        for entry in answer.json:
            if entry.get("Removed"):
                del self.entries[entry["ID"]]
            else:
                assert self.entries.get(entry["ID"]) != entry
                self.entries[entry["ID"]] = entry
        self.cursor = answer.headers["x-nodestate-cursor"]
        return answer

    async def update(self, api):
        return self.take(await api.get(self.path()))

    def listed(self):
        return [self.entries[id_] for id_ in sorted(self.entries)]
