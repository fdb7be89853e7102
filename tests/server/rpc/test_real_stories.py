"""Tests failures in a fleet of unmodified agents of Nomad 1.6.3, by counting real processes.

Each task is `sleep` with a number of its own, by which its processes are found.
"""

import json
import signal
from contextlib import contextmanager

import psutil
import pytest

from nodestate.cli.cluster.snapshot_files import read_sealed_keys
from nodestate.formats.sealing import new_key_pair, unseal
from nodestate.local.processes import take_free_ports
from nodestate.testing import running_cluster
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.server.rpc.box import Agent, ask, nomad, play_in_box
from tests.waiting import DEADLINE_S, until

SECOND = 10**9
SETTINGS = {"heartbeat_ttl_s_min": 0.5, "heartbeat_grace_s": 600.0}
ROOMY = "memory_total_mb = 100000\n disk_total_mb = 100000\n disk_free_mb = 100000"


def task(number, name="app", **fields):
    return {
        "Name": name,
        "Driver": "raw_exec",
        "Config": {"command": "/bin/sleep", "args": [str(number)]},
        "Resources": {"CPU": 1, "MemoryMB": 10},
        "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
        **fields,
    }


def job(id_, *tasks, kind="service", **group):
    group = {"Name": "g", "Tasks": tasks, "EphemeralDisk": {"SizeMB": 10}, **group}
    return {"ID": id_, "Type": kind, "TaskGroups": [group]}


def sleeping(number):
    """Return the ids of the processes of one task."""
    return {
        one.pid
        for one in psutil.process_iter(["cmdline"])
        if one.info["cmdline"] == ["/bin/sleep", str(number)]
    }


class Site:
    def __init__(self, cluster, directory, address):
        self.cluster, self.client, self.url = cluster, cluster.client, cluster.url
        self.directory, self.address = directory, address

    def join(self, number=1, **more):
        agent = Agent(self.directory, number, self.address, **more)
        (agent.node_id,) = until(
            lambda: [
                one.id
                for one in self.client.nodes.list()
                if (one.name, one.status) == (agent.name, "ready")
            ]
        )
        agent.secret = (agent.directory / "client/secret-id").read_text()
        return agent

    def statuses(self, job_id):
        return sorted(one.client_status for one in self.client.jobs.allocations(job_id))

    def run(self, id_, number, count=1, wait_s_max=DEADLINE_S, **group):
        """Run a service until it is shown as running; return its processes."""
        self.client.jobs.register(job(id_, task(number), Count=count, **group))
        until(lambda: self.statuses(id_).count("running") == count, wait_s_max)
        assert len(sleeping(number)) == count
        return sleeping(number)

    def events(self, agent):
        return [one.message for one in self.client.nodes.read(agent.node_id).events]


@contextmanager
def running_site(directory, address=None, **settings):
    address = address or f"127.0.0.1:{take_free_ports(1)[0]}"
    with running_cluster(settings={**SETTINGS, "rpc": address, **settings}) as cluster:
        yield Site(cluster, directory, address)
        logged = cluster.processes[0].log_text()
        assert "Traceback" not in logged, logged[logged.index("Traceback") :][:3000]
        assert "agent connection dropped" not in logged


def kill_once_stored(site, agent, job_id):
    """Kill an agent and start it again, once it has stored the allocations that it has."""
    site.run(
        f"{job_id}-before", 9001
    )  # it has applied a list that came after its reports
    agent.kill()
    agent.start()
    site.run(f"{job_id}-after", 9002)
    assert "panic" not in agent.log.read_text()


def an_agent_that_is_killed_after_a_reconnect_starts_again(directory):
    with running_site(directory, heartbeat_grace_s=5.0) as site:
        agent = site.join()
        processes = site.run("web", 1000, MaxClientDisconnect=3600 * SECOND)

        agent.process.send_signal(signal.SIGSTOP)
        until(lambda: site.statuses("web") == ["unknown"])
        agent.process.send_signal(signal.SIGCONT)
        until(lambda: site.statuses("web") == ["running"])
        kill_once_stored(site, agent, "web")

        assert sleeping(1000) == processes


def restart_with_finished_allocations(directory, count, **fields):
    with running_site(directory) as site:
        agent, client = site.join(client=ROOMY), site.client
        client.jobs.register(job("once", task(0), kind="batch"))
        until(lambda: site.statuses("once") == ["complete"])
        (real,) = client.jobs.allocations("once")
        agent.kill()
        # Completed here, so that the agent has none of them stored, as after its own GC.
        client.jobs.register(job("many", task(0, **fields), kind="batch", Count=count))
        until(lambda: len(site.statuses("many")) == count)
        reports = [
            {"ID": one.id, "ClientStatus": "complete", "TaskStates": real.task_states}
            for one in client.jobs.allocations("many")
        ]
        for start in range(0, count, 100):
            client.agents.report(agent.node_id, agent.secret, reports[start:][:100])

        agent.start()

        site.run("web", 1000, wait_s_max=300)
        assert set(site.statuses("many")) == {"complete"}


def an_agent_with_1500_finished_allocations_reports(directory):
    restart_with_finished_allocations(directory, 1500)


def an_agent_with_600_allocations_of_a_large_job_gets_work(directory):
    template = {"EmbeddedTmpl": "x" * 500_000, "DestPath": "local/large"}
    restart_with_finished_allocations(directory, 600, Templates=[template])


def a_group_of_257_tasks_silences_nothing(directory):
    with running_site(directory) as site:
        site.join(client=ROOMY)
        # The others wait for the first, so that there is one process and not hundreds.
        first = task(1001, "first", Lifecycle={"Hook": "prestart"})
        others = [task(1002, f"t{number}") for number in range(256)]
        site.client.jobs.register(job("wide", first, *others))
        until(lambda: sleeping(1001))

        site.run("web", 1000)

        (wide,) = site.client.jobs.allocations("wide")
        assert len(wide.task_states) == 257


def much_metadata_and_many_files_are_no_harm(directory):
    with running_site(directory) as site:
        agent = site.join()
        site.run("web", 1000)
        (web,) = site.client.jobs.allocations("web")
        for number in range(45_000):
            (agent.directory / f"alloc/{web.id}/alloc/data/{number}").touch()
        _, listed = ask(site.url, f"/v1/client/fs/ls/{web.id}?path=alloc/data")
        assert len(json.loads(listed)) == 45_000

        first, second = ({"Meta": {f"{a}{n}": "x" for n in range(510)}} for a in "ab")
        path = f"/v1/client/metadata?node_id={agent.node_id}"
        assert ask(site.url, path, body=first)[0] == 200
        assert ask(site.url, path, body=second)[0] == 400
        until(lambda: "a0" in site.client.nodes.read(agent.node_id).meta)
        # The agent's own port takes anything.
        assert ask(agent.url, "/v1/client/metadata", body=second)[0] == 200
        until(lambda: "Node registration was cut" in site.events(agent))
        assert first["Meta"].keys() <= site.client.nodes.read(agent.node_id).meta.keys()

        agent.kill()
        agent.start()
        site.run("after", 1001)
        assert site.events(agent).count("Node registration was cut") == 1


def a_build_without_a_revision_is_known_and_not_crashed(directory):
    with running_site(directory) as site:
        agent, client = site.join(denied="nomad"), site.client
        template = {"EmbeddedTmpl": '{{ secret "a" }}', "DestPath": "local/a"}
        once_more = {"Attempts": 1, "Unlimited": False, "Interval": 3600 * SECOND}
        unsupported = job(
            "odd",
            task(1001, Templates=[template]),
            kind="batch",
            ReschedulePolicy={**once_more, "Delay": 5 * SECOND},
        )
        status, said = ask(site.url, "/v1/jobs", body={"Job": unsupported})
        assert (status, b"calls secret" in said) == (400, True)

        # Have the job placed all the same, and give its allocation a predecessor.
        agent.kill()
        node = json.loads(ask(site.url, f"/v1/node/{agent.node_id}")[1])
        del node["Attributes"]["nomad.revision"]
        client.agents.register(node | {"SecretID": agent.secret})
        client.jobs.register(unsupported)
        (first,) = until(lambda: client.jobs.allocations("odd"))
        failed = [{"ID": first.id, "ClientStatus": "failed"}]
        client.agents.report(agent.node_id, agent.secret, failed)
        until(lambda: site.statuses("odd") == ["failed", "pending"])
        agent.start()

        until(lambda: site.statuses("odd") == ["failed", "failed"])
        kill_once_stored(site, agent, "odd")
        assert not sleeping(1001)


def two_agents_with_one_secret_both_run_work(directory):
    with running_site(directory) as site:
        first = site.join(1)
        (directory / "client2/client").mkdir(parents=True)
        (directory / "client2/client/secret-id").write_text(first.secret)
        assert site.join(2).secret == first.secret

        site.client.jobs.register(job("everywhere", task(1000), kind="system"))

        until(lambda: site.statuses("everywhere") == ["running"] * 2)
        assert len(sleeping(1000)) == 2
        for one in site.client.jobs.allocations("everywhere"):
            assert ask(site.url, f"/v1/client/fs/ls/{one.id}")[0] == 200


def an_agents_own_port_follows_tokens_roles_and_policies(directory):
    authority = make_authority()
    ca = write_authority(directory, authority)
    server, client, cli = (
        write_pair(
            directory, role, server_pair(authority, dns_names=(f"{role}.global.nomad",))
        )
        for role in ("server", "client", "cli")
    )
    tls = {"rpc_tls_ca": ca, "rpc_tls_cert": server[0], "rpc_tls_key": server[1]}

    def with_certificate(pair):
        return f"""
        acl {{
          enabled = true
          token_ttl = "1s"
          policy_ttl = "1s"
        }}
        tls {{
          rpc = true
          ca_file = "{ca}"
          cert_file = "{pair[0]}"
          key_file = "{pair[1]}"
        }}"""

    with running_site(directory, acl_enabled=True, **tls) as site:
        root = json.loads(nomad(site.url, "acl", "bootstrap", "-json"))["SecretID"]

        def manage(path, body=None, method=None):
            status, said = ask(site.url, path, root, body, method)
            assert status == 200, said
            return json.loads(said or "null")

        agent = Agent(directory, 1, site.address, more=with_certificate(client))
        refused = Agent(directory, 2, site.address, more=with_certificate(cli))
        until(
            lambda: "a certificate for client.global.nomad" in refused.log.read_text()
        )
        manage("/v1/jobs", {"Job": job("web", task(1000))})
        until(lambda: sleeping(1000))
        assert [one["Name"] for one in manage("/v1/nodes")] == [agent.name]
        (web,) = manage("/v1/job/web/allocations")

        later_words = """
        namespace "default" { capabilities = ["read-fs", "register-job", "host-volume-read"] }
        operator { capabilities = ["snapshot-save"] }
        plugin { policy = "write" }
        """
        for name in ("kept", "changed", "deleted"):
            manage(f"/v1/acl/policy/{name}", {"Name": name, "Rules": later_words})
        role = manage("/v1/acl/role", {"Name": "r", "Policies": [{"Name": "kept"}]})
        tokens = [
            manage("/v1/acl/token", {"Type": "client", **rights})
            for rights in (
                {"Policies": ["kept"]},
                {"Policies": ["kept"]},
                {"Policies": ["changed"]},
                {"Policies": ["deleted"]},
                {"Roles": [{"ID": role["ID"]}]},
            )
        ]

        def statuses():
            path = f"/v1/client/fs/ls/{web['ID']}"
            return [ask(agent.url, path, one["SecretID"])[0] for one in tokens]

        until(lambda: statuses() == [200] * 5)
        manage(f"/v1/acl/token/{tokens[1]['AccessorID']}", method="DELETE")
        only_later = {"Name": "changed", "Rules": 'plugin { policy = "write" }'}
        manage("/v1/acl/policy/changed", only_later)
        manage("/v1/acl/policy/deleted", method="DELETE")
        manage(f"/v1/acl/role/{role['ID']}", method="DELETE")
        until(lambda: statuses() == [200, 403, 403, 403, 403])


def a_restore_starts_what_has_ended_and_leaves_the_rest_alone(directory):
    with running_site(directory) as site:
        agent, saved = site.join(), str(directory / "saved.snap")
        steady = site.run("steady", 1000)
        at_once = {"MaxParallel": 0}
        site.run("web", 1001, count=2, Update=at_once)
        nomad(site.url, "operator", "snapshot", "save", saved)
        site.client.jobs.register(job("web", task(1002), Count=2, Update=at_once))
        until(lambda: site.statuses("web") == ["complete"] * 2 + ["running"] * 2)

        nomad(site.url, "operator", "snapshot", "restore", saved)

        until(lambda: len(sleeping(1001)) == 2 and not sleeping(1002))
        until(lambda: site.statuses("web") == ["complete"] * 2 + ["running"] * 2)
        kill_once_stored(site, agent, "web")
        assert sleeping(1000) == steady
        assert len(sleeping(1001)) == 2


def nomads_save_has_the_keys_and_its_restore_destroys_no_other_cluster(directory):
    public, private = new_key_pair()
    identity, saved = directory / "backup.key", directory / "saved.snap"
    identity.write_bytes(private)
    restore = ("operator", "snapshot", "restore", str(saved))
    with running_site(directory, backup_public_keys=public) as site:
        site.client.variables.put("db", {"password": "old"})
        nomad(site.url, "operator", "snapshot", "save", str(saved))
        site.client.variables.put("db", {"password": "new"})
        nomad(site.url, *restore)
        assert site.client.variables.read("db").items == {"password": "old"}

    with running_site(directory) as site:
        agent = site.join()
        nomad(site.url, *restore)  # an agent is nothing to lose
        assert "412" in nomad(site.url, *restore, exits=1)
        keys = unseal(read_sealed_keys(saved), identity)
        site.client.operator.restore_snapshot(saved, keyring=keys, same_cluster=False)
        assert site.client.variables.read("db").items == {"password": "old"}
        agent.kill()


def an_agent_of_another_cluster_is_held_off_and_keeps_its_tasks(directory):
    def write_entries(site, count):
        for number in range(count):
            path, body = "/v1/node/pools", {"Name": "p", "Description": str(number)}
            assert ask(site.url, path, body=body)[0] == 200

    with running_site(directory) as old:
        write_entries(old, 100)
        agent = old.join()
        processes = old.run("old", 1000)

    with running_site(directory, old.address) as site:
        site.client.jobs.register(job("web", task(1001)))
        until(lambda: site.client.nodes.read(agent.node_id).foreign_index)
        other = site.join(2)
        until(lambda: "running" in site.statuses("web"))

        write_entries(site, 200)
        site.cluster.processes[0].kill()
        site.cluster.start()
        refusals = agent.log.read_text().count("restart the agent")
        until(lambda: agent.log.read_text().count("restart the agent") > refusals + 1)
        assert (sleeping(1000), len(sleeping(1001))) == (processes, 1)

        agent.kill()
        agent.start()
        until(lambda: not sleeping(1000))
        site.client.nodes.set_eligibility(other.node_id, "ineligible")
        site.client.nodes.set_eligibility(agent.node_id, "eligible")
        site.run("new", 1002)


@pytest.mark.release
@pytest.mark.parametrize(
    "story",
    [
        an_agent_that_is_killed_after_a_reconnect_starts_again,
        an_agent_with_1500_finished_allocations_reports,
        an_agent_with_600_allocations_of_a_large_job_gets_work,
        a_group_of_257_tasks_silences_nothing,
        much_metadata_and_many_files_are_no_harm,
        a_build_without_a_revision_is_known_and_not_crashed,
        two_agents_with_one_secret_both_run_work,
        an_agents_own_port_follows_tokens_roles_and_policies,
        a_restore_starts_what_has_ended_and_leaves_the_rest_alone,
        nomads_save_has_the_keys_and_its_restore_destroys_no_other_cluster,
        an_agent_of_another_cluster_is_held_off_and_keeps_its_tasks,
    ],
)
def test_nomads_agents_cope_with_failures_and_edge_cases(story, tmp_path_factory):
    # A short path: agents make Unix sockets below it.
    play_in_box(story, tmp_path_factory.mktemp("n"))
