"""Tests which peers a server accepts, at which addresses it dials members, and when a
server must leave.
"""

from types import SimpleNamespace

import pytest
import structlog
from msgspec.structs import replace
from structlog.testing import capture_logs

from nodestate import __version__
from nodestate.config.settings import ServerConfig, ServerEntry
from nodestate.errors import ConfigError
from nodestate.interfaces import ServerAddress
from nodestate.model.versions import LATEST_VERSION, OLDEST_LIVE_VERSION
from nodestate.ports import DirectoryIdentity
from nodestate.raft.members import Configuration, MemberEntry
from nodestate.raft.messages import (
    PROTOCOL_VERSION,
    Formation,
    Hello,
    HelloRefusal,
    Welcome,
)
from nodestate.replication.formation import NOT_FORMED, FormationState
from nodestate.replication.peers import (
    FAREWELL_S,
    NO_MEMBER,
    OTHER_DIRECTORY,
    SETTINGS_FILE,
    TWO_CLUSTERS,
    Peers,
    servers_of,
)
from nodestate.testing.simulated.disk import MemoryDisk
from tests.fakes import FakeClock, FakeMetrics, SequentialIds, settle
from tests.replication.networks import Inbox, MemoryNetwork, TaskList

PLACES = {
    "A": ServerAddress("A", "127.0.0.1:1", "127.0.0.1:91"),
    "B": ServerAddress("B", "127.0.0.1:2", "127.0.0.1:92"),
}
FORMATION = Formation(
    "c",
    (("A", "a"), ("B", "b")),
    tuple((p.server_id, p.peer_address, p.http_address) for p in PLACES.values()),
)
ELSEWHERE = "127.0.0.1:55"


def member(name, incarnation=None, *, peer=None, http=None):
    usual = PLACES.get(name, ServerAddress(name, "", ""))
    return MemberEntry(
        name,
        incarnation or name.lower(),
        usual.peer_address if peer is None else peer,
        usual.http_address if http is None else http,
        True,
    )


def hello(name, incarnation=None, *, formation=FORMATION, **fields):
    said = Hello(
        PROTOCOL_VERSION,
        name,
        incarnation or name.lower(),
        formation,
        PLACES[name].peer_address if name in PLACES else "127.0.0.1:77",
        http_address=PLACES[name].http_address if name in PLACES else "",
        members_index=0 if formation is None else 5,
    )
    return replace(said, **fields)


class Engine:
    """As much of an engine as peers look at."""

    def __init__(self, *members):
        self.members = Configuration(members)
        self.index = 5
        self.leader = "B"
        self.followed = set()
        self.contact_s = 0.0
        self.commit = 10

    def configuration(self):
        return self.members

    def configuration_index(self):
        return self.index

    def commit_index(self):
        return self.commit

    def leader_id(self):
        return self.leader

    def last_contact_s(self):
        return self.contact_s

    def follower(self, server_id):
        return (0, 0.0) if server_id in self.followed else None


def config_of(*names, peer="127.0.0.1:1", places=PLACES, **settings):
    entries = tuple(
        ServerEntry(
            name=name, peer=places[name].peer_address, http=places[name].http_address
        )
        for name in names
    )
    return ServerConfig(name=names[0], peer=peer, servers=entries, **settings)


class Server:
    """The peers of server A, or of the first of `names`."""

    def __init__(self, *names, disk=None, **settings):
        self.clock = FakeClock()
        self.network = MemoryNetwork()
        self.tasks = TaskList()
        self.formed = []
        self.is_caught_up = True
        self.disk = disk or MemoryDisk()
        self.engine = None
        self.peers = Peers(
            config_of(*(names or ("A", "B")), **settings),
            disk=self.disk,
            network=self.network,
            clock=self.clock,
            ids=SequentialIds(),
            spawner=self.tasks,
            receiver=Inbox(),
            form=self.formed.append,
            metrics=FakeMetrics(),
            logger=structlog.get_logger(),
        )
        self.name = names[0] if names else "A"

    async def start(self, *members):
        """Take part in a cluster with these members, or in none yet."""
        if members:
            self.engine = Engine(*members)
            self.peers.take_part(self.engine, lambda: self.is_caught_up)
        formation = FORMATION if members else None
        own = DirectoryIdentity(self.name, self.name.lower())
        await self.peers.start(FormationState(own, self.peers.servers, formation))
        await settle()

    async def stop(self):
        await self.peers.close()
        await self.tasks.end()

    def reach(self, name, incarnation, version=LATEST_VERSION):
        """Have somebody answer whom this server dials; return why not, if it hangs up."""
        reason = self.peers.judge_welcome(
            Welcome(name, incarnation, FORMATION, version)
        )
        if not reason:
            self.peers.on_connected(name)
        return reason

    def log(self, *members):
        """Have the log say who the members are, in a new entry."""
        self.engine.members = Configuration(members)
        self.engine.index += 1
        self.peers.on_members_changed()

    def places(self):
        return {server.server_id: server.peer_address for server in self.peers.servers}


@pytest.fixture
async def server():
    server = Server()
    await server.start(member("A"), member("B"))
    yield server
    await server.stop()


@pytest.fixture
async def empty():
    """A server of no cluster yet."""
    server = Server()
    await server.start()
    yield server
    await server.stop()


# Forming a cluster


async def test_a_member_of_another_cluster_is_an_error_with_advice(server):
    with capture_logs() as lines:
        server.peers.was_refused("B", "server 'A' is in cluster c, this one in d")

    assert [(one["log_level"], one["advice"]) for one in lines] == [
        ("error", TWO_CLUSTERS)
    ]


async def test_a_peers_refusal_is_logged_again_only_with_another_reason(server):
    with capture_logs() as lines:
        for reason in (OTHER_DIRECTORY, OTHER_DIRECTORY, NO_MEMBER):
            server.peers.was_refused("B", reason)

    assert [one["reason"] for one in lines] == [OTHER_DIRECTORY, NO_MEMBER]


async def test_the_founder_forms_when_everyone_is_empty(empty):
    assert empty.peers.judge_hello(hello("B", formation=None)) == HelloRefusal(
        NOT_FORMED
    )
    assert empty.formed == []  # it still listens whether somebody knows it

    await empty.clock.step(ServerConfig().formation_wait_s)

    assert [replace(one, cluster_id="c") for one in empty.formed] == [FORMATION]


@pytest.mark.parametrize(("called_id", "is_joined"), [("A", True), ("B", False)])
async def test_an_empty_server_joins_a_cluster_that_knows_it_by_name(
    empty, called_id, is_joined
):
    empty.peers.judge_hello(hello("D", called_id=called_id))

    assert empty.formed == [FORMATION] * is_joined


async def test_an_empty_server_joins_the_cluster_that_it_hears_of(empty):
    assert isinstance(empty.peers.judge_hello(hello("B")), Welcome)
    assert empty.formed == [FORMATION]


async def test_an_empty_server_joins_no_cluster_of_a_peer_that_it_may_not_dial(empty):
    answer = empty.peers.judge_hello(hello("B", address="192.0.2.1:77"))

    assert answer == HelloRefusal(NO_MEMBER)
    assert empty.formed == []


# Where members are


async def test_an_empty_server_dials_a_caller_at_its_announced_address(empty):
    """An emptied server may be called by one that its settings have elsewhere."""
    empty.peers.judge_hello(hello("B", address=ELSEWHERE))
    await settle()

    assert empty.network.dials[55] == 1


async def test_member_addresses_come_from_the_log_and_else_from_the_settings():
    server = Server()
    there = member("D", peer="127.0.0.1:44", http="h:4")
    await server.start(member("A"), member("B", peer="", http=""), there)

    assert server.peers.servers == (
        PLACES["A"],
        PLACES["B"],
        ServerAddress("D", "127.0.0.1:44", "h:4"),
    )
    assert {2, 44} <= set(server.network.dials)
    await server.stop()


async def test_a_member_is_dialled_at_its_new_address_from_the_log(server):
    server.log(member("A"), member("B", peer=ELSEWHERE))
    await server.clock.step(5)

    assert server.network.dials[55] >= 1


async def test_a_members_malformed_address_does_not_stop_the_dialling_of_others():
    """Such an address is refused now, and may still be in a log."""
    server = Server()
    there = member("D", peer="127.0.0.1:44")
    await server.start(member("A"), member("B", peer="10.0.0..4:1"), there)

    assert server.network.dials[44] >= 1
    await server.stop()


async def test_a_member_that_has_moved_is_dialled_there_before_the_log_says_so(server):
    said = hello("B", address=ELSEWHERE, http_address="h:5", has_moved=True)
    assert isinstance(server.peers.judge_hello(said), Welcome)
    await server.clock.step(5)

    assert server.network.dials[55] >= 1
    before = member("B")
    assert server.peers.moved(before) is None  # nobody has answered there
    server.reach("B", "b")
    after = member("B", peer=ELSEWHERE, http="h:5")
    assert server.peers.moved(before) == after

    server.log(member("A"), after)
    assert server.peers.moved(after) is None


async def test_a_new_address_in_the_log_overrides_a_members_announced_address(server):
    server.peers.judge_hello(hello("B", address=ELSEWHERE, has_moved=True))
    assert server.places()["B"] == ELSEWHERE

    server.log(member("A"), member("B", peer="127.0.0.1:66"))
    assert server.places()["B"] == "127.0.0.1:66"

    # The old machine is still there, where it always was.
    server.peers.judge_hello(hello("B"))
    assert server.places()["B"] == "127.0.0.1:66"


async def test_a_peer_with_a_newer_membership_is_dialled_at_its_announced_address(
    server,
):
    """What is here may be long overtaken: B may be a new machine that leads."""
    server.reach("B", "b")
    said = hello("B", "new", address=ELSEWHERE, members_index=9)

    assert isinstance(server.peers.judge_hello(said), Welcome)
    assert server.places()["B"] == ELSEWHERE
    assert server.peers.moved(member("B")) is None

    server.engine.index = 8
    server.log(member("A"), member("B", "new", peer="127.0.0.1:66"))
    assert server.places()["B"] == "127.0.0.1:66"


async def restart(server, **places):
    """Start server A again with other addresses in its settings, and the same log."""
    server.peers.save_settings()
    await server.stop()
    moved = {
        name: replace(one, peer_address=places.get(name, one.peer_address))
        for name, one in PLACES.items()
    }
    again = Server(disk=server.disk, places=moved)
    await again.start(*server.engine.members.members)
    return again


async def test_addresses_changed_in_the_settings_override_the_log(server):
    again = await restart(server, A=ELSEWHERE, B="127.0.0.1:66")

    said = again.peers.hello("B")
    assert (said.address, said.has_moved) == (ELSEWHERE, True)
    assert again.places() == {"A": ELSEWHERE, "B": "127.0.0.1:66"}
    # A leader writes down where it is itself.
    own = again.peers.moved(member("A"))
    assert own == member("A", peer=ELSEWHERE)

    again.log(own, member("B", peer="127.0.0.1:66"))
    assert not again.peers.hello("B").has_moved
    await again.stop()


async def test_a_changed_address_is_announced_as_a_move_across_restarts(server):
    again = await restart(server, A=ELSEWHERE)
    third = await restart(again, A=ELSEWHERE)

    assert third.peers.hello("B").has_moved
    await third.stop()


async def test_the_log_overrides_addresses_in_unchanged_settings(server):
    server.log(member("A", peer=ELSEWHERE), member("B", peer="127.0.0.1:66"))

    again = await restart(server)

    assert again.places() == {"A": ELSEWHERE, "B": "127.0.0.1:66"}
    said = again.peers.hello("B")
    assert (said.address, said.has_moved) == (ELSEWHERE, False)
    await again.stop()


async def test_a_wildcard_listen_address_is_not_taken_as_a_move(server):
    again = await restart(server, A="0.0.0.0:55")

    assert again.places()["A"] == PLACES["A"].peer_address
    await again.stop()


async def test_a_damaged_file_of_saved_server_addresses_is_ignored(server):
    server.disk.replace_file(SETTINGS_FILE, b"{")
    await server.stop()

    again = Server(disk=server.disk)
    await again.start(member("A"), member("B"))

    assert again.places() == server.places()
    await again.stop()


async def test_a_replaced_machine_at_an_address_from_the_settings_is_refused(server):
    again = await restart(server, B=ELSEWHERE)

    assert again.reach("B", "old") == OTHER_DIRECTORY
    assert again.reach("B", "b") == ""

    # The member itself says that it is where the log has it.
    again.peers.judge_hello(hello("B"))
    assert again.places()["B"] == PLACES["B"].peer_address
    await again.stop()


# Who speaks for a member


async def test_only_the_incarnation_in_the_log_counts_as_the_member(server):
    assert not server.peers.has_member_incarnation("B")
    server.peers.judge_hello(hello("B"))
    assert server.peers.has_member_incarnation("B")

    # It has lost its disk.
    assert server.reach("B", "another") == ""
    assert isinstance(server.peers.judge_hello(hello("B", "another")), Welcome)
    assert not server.peers.has_member_incarnation("B")
    assert server.peers.reached_incarnation("B") == "another"

    assert not server.peers.has_member_incarnation("D")
    server.engine.followed.add("D")  # it is being removed
    assert server.peers.has_member_incarnation("D")


async def test_a_hello_from_a_replaced_incarnation_is_refused(server):
    assert server.peers.judge_hello(hello("B", "old")) == HelloRefusal(OTHER_DIRECTORY)

    # The log here may not know yet who answers at the member's address.
    server.reach("B", "new")
    assert server.peers.judge_hello(hello("B")) == HelloRefusal(OTHER_DIRECTORY)

    server.peers.on_disconnected("B")
    assert isinstance(server.peers.judge_hello(hello("B")), Welcome)


async def test_the_incarnation_of_a_refused_peer_is_not_recorded(server):
    other = Formation("another", FORMATION.members)

    assert isinstance(
        server.peers.judge_hello(hello("B", formation=other)), HelloRefusal
    )
    assert not server.peers.has_member_incarnation("B")


async def test_the_welcome_carries_the_servers_state_version_and_release(server):
    answer = server.peers.judge_hello(hello("B"))

    assert answer == Welcome("A", "a", FORMATION, LATEST_VERSION, release=__version__)


async def test_the_known_state_version_is_the_lowest_among_the_members(server):
    assert server.peers.known_version() == 0

    server.reach("B", "b", version=OLDEST_LIVE_VERSION)
    assert server.peers.known_version() == OLDEST_LIVE_VERSION

    server.log(member("A"))
    assert server.peers.known_version() == LATEST_VERSION


# Who is no member


async def test_a_non_member_is_refused_while_a_leader_is_in_contact(server):
    assert server.peers.judge_hello(hello("D")) == HelloRefusal(NO_MEMBER)
    assert server.reach("D", "d") == NO_MEMBER


@pytest.mark.parametrize(
    "change",
    [
        {"contact_s": 60.0},
        {"contact_s": None},
        {"leader": "D"},
        {"commit": 4},
        {"followed": {"D"}},
    ],
)
async def test_a_non_member_is_welcomed_while_the_membership_here_may_be_stale(
    server, change
):
    """What this server knows may be long overtaken: D may be the leader of all others."""
    vars(server.engine).update(change)

    assert isinstance(server.peers.judge_hello(hello("D")), Welcome)


async def test_a_server_that_is_still_catching_up_hears_everyone(server):
    server.is_caught_up = False

    assert isinstance(server.peers.judge_hello(hello("D")), Welcome)


@pytest.mark.parametrize("address", ["192.0.2.1:77", "nonsense"])
async def test_without_tls_a_caller_that_announces_a_non_loopback_address_is_refused(
    server, address
):
    server.is_caught_up = False

    answer = server.peers.judge_hello(hello("D", address=address))

    assert answer == HelloRefusal(NO_MEMBER)


async def test_a_server_that_was_removed_is_hung_up_on_after_a_while():
    server = Server()
    await server.start(member("A"), member("B"), member("D", peer="127.0.0.1:44"))
    server.log(member("A"), member("B"))

    server.peers.forget_strangers()
    await server.clock.step(FAREWELL_S / 2)
    server.peers.forget_strangers()
    assert "D" in server.peers._transport.peer_ids()

    await server.clock.step(FAREWELL_S)
    server.peers.forget_strangers()
    assert server.peers._transport.peer_ids() == ["B"]
    await server.stop()


async def test_a_single_server_opens_no_peer_listener():
    server = Server("A", peer="127.0.0.1:0")
    await server.start(member("A"))

    assert server.network.accepts == {}
    assert not server.peers.send("B", SimpleNamespace())
    assert not server.peers.is_connected("B")
    await server.stop()


def test_a_servers_name_must_be_in_the_servers_setting():
    config = ServerConfig(name="Z", servers=config_of("A", "B").servers)

    with pytest.raises(ConfigError, match="'Z' is not among servers: A, B"):
        servers_of(config)


async def test_a_peer_that_is_too_old_is_refused_and_logged_once(server):
    with capture_logs() as logs:
        reasons = {server.reach("B", "b", OLDEST_LIVE_VERSION - 1) for _ in range(3)}

    (line,) = logs
    assert (line["event"], line["peer"]) == ("peer refused", "B")
    assert reasons == {line["reason"]}
    assert f"lacks state version {OLDEST_LIVE_VERSION}" in line["reason"]
    assert (server.peers.too_old, server.peers.known_version()) == ({"B"}, 0)


async def test_a_peer_that_was_too_old_is_accepted_once_upgraded(server):
    server.reach("B", "b", OLDEST_LIVE_VERSION - 1)

    assert server.reach("B", "b", OLDEST_LIVE_VERSION) == ""
    assert server.peers.too_old == set()
