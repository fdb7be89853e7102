"""Tests `doctor` by causing each finding on running servers, and that a healthy
cluster gets no alarm.

`test_set_aside.py` causes the findings about the leader's services.
"""

import asyncio
import errno
import itertools
import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pyrage
import pytest
from msgspec.structs import replace

from nodestate.cli.cluster import doctor as doctor_command
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.fsm.digests import Digester
from nodestate.replication import peers
from nodestate.server import server
from nodestate.server.api.endpoints.doctor import findings
from nodestate.server.calls.audit import AuditFile
from nodestate.testing import simulated_cluster
from nodestate.testing.simulated.sockets import MACHINE
from nodestate.tls.certificates import new_authority, validity_of
from nodestate.wire.doctor import CHECKS
from tests.authorities import server_pair, write_authority, write_pair
from tests.cli.conftest import NO_SERVER, run_command
from tests.cli.test_cluster_folders import admin_environment, free_ports
from tests.fsm.acls import put_policies
from tests.real_server import RealServer
from tests.server.api.conftest import running_api
from tests.server.api.guarding import KINDS, guard
from tests.server.test_server import RunningServer, quick_config
from tests.waiting import read_until

OK, WARNING, CRITICAL, UNKNOWN = range(4)
DOCTOR = "/v1/status/doctor"
REFERENCE = Path(__file__).parents[2] / "docs/reference/doctor.md"


class Said:
    """What `doctor -json` said; `alarms` has the checks of all findings but notes."""

    def __init__(self, ran):
        assert ran.err == "", ran
        self.code, self.text = ran.code, ran.out
        self.findings = json.loads(ran.out)["Findings"]
        self.checks = [one["Check"] for one in self.findings]
        self.alarms = [o["Check"] for o in self.findings if o["Severity"] != "note"]
        listed = REFERENCE.read_text(encoding="utf-8")
        assert all(f"| `{check}` |" in listed for check in self.checks)

    def __getitem__(self, check):
        (finding,) = (one for one in self.findings if one["Check"] == check)
        return finding

    @property
    def verdict(self):
        return self.code, self.alarms


def doctor(addresses, *flags, **more):
    address = addresses if isinstance(addresses, str) else ",".join(addresses)
    return Said(run_command(["doctor", "-json", "-address", address, *flags], **more))


def until(is_so, *arguments, **more):
    """For real time: ask until the servers have got there."""
    return read_until(lambda: doctor(*arguments, **more), is_so)


def doctor_until(*arguments):
    return asyncio.to_thread(until, *arguments)


def name_at(cluster, url):
    return next(one.files.name for one in cluster.processes if one.files.url == url)


def others(cluster, url):
    return [one for one in cluster.urls if one != url]


def mend(finding, cluster):
    words = finding["Command"].split()[1:]
    ran = run_command([*words, "-address", cluster.leader()], ids=SystemIdSource())
    assert ran.code == 0, ran


# Whole clusters, in virtual time


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "notes"), [(1, ["no-spare", "backups-off"]), (3, ["backups-off"])]
)
def test_doctor_gives_a_new_cluster_notes_but_no_warnings(count, notes):
    with simulated_cluster(count) as cluster:
        for url in cluster.urls:
            said = doctor(url)
            assert (said.verdict, said.checks) == ((OK, []), notes)
        screen = run_command(["doctor", "-address", cluster.url]).out
        assert screen.startswith(f"OK: {name_at(cluster, cluster.leader())} leads")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause", "isolate"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_an_unreachable_server_of_three_gets_server_away_and_no_spare_warnings(
    fault, role
):
    with simulated_cluster() as cluster:
        with getattr(cluster, fault)(role) as url:
            time.sleep(10)
            began_s = time.monotonic()
            said = doctor([url, *others(cluster, url)])
            assert time.monotonic() - began_s < 9

        address = [] if fault == "isolate" else ["address"]
        assert said.verdict == (WARNING, ["server-away", "no-spare", *address])
        assert said["server-away"]["Server"] == name_at(cluster, url)
        assert "operator raft add-peer" in said["server-away"]["Advice"]
        time.sleep(15)
        assert doctor(cluster.urls).verdict == (OK, [])


@pytest.mark.slow
def test_a_leader_that_has_just_frozen_is_reported_away_and_not_as_leader():
    with simulated_cluster(settings={"read_staleness_max_s": 60.0}) as cluster:
        url = cluster.leader()
        (frozen,) = (one for one in cluster.processes if one.files.url == url)
        frozen.freeze()

        said = doctor(others(cluster, url)[0])

        assert said["server-away"]["Server"] == frozen.files.name
        assert frozen.files.name not in json.loads(said.text)["Summary"]


@pytest.mark.slow
def test_without_quorum_doctor_says_how_many_more_servers_are_needed():
    with simulated_cluster() as cluster, cluster.kill() as one, cluster.pause() as two:
        (left,) = set(cluster.urls) - {one, two}
        time.sleep(10)

        ran = run_command(["doctor", "-address", left])

        title = f"{name_at(cluster, left)} reaches no majority, so it has no leader"
        assert (ran.code, ran.out.splitlines()[0]) == (
            CRITICAL,
            f"CRITICAL: {title} (and 2 more)",
        )
        assert "Writes need 1 more server" in ran.out
        assert ran.out.count("[server-away]") == 2
        assert "does not answer" not in ran.out
        assert ran.out.count("systemctl restart") == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_acls", [False, True])
def test_without_quorum_a_stale_snapshot_is_advised_only_if_it_would_work(
    has_acls, tmp_path
):
    with simulated_cluster(settings={"acl_enabled": has_acls}) as cluster:
        token = cluster.client.acl.bootstrap().secret_id if has_acls else ""
        time.sleep(1)
        with cluster.isolate("follower") as url:
            time.sleep(10)
            advised = doctor(url)["no-leader"]["Command"]
            save = ["operator", "snapshot", "save", "-stale"]
            flags = ["-address", url, "-token", token, str(tmp_path / "last.snap")]
            saved = run_command([*save, *flags])

    assert (" ".join(save) in advised) == (saved.code == 0) == (not has_acls)


@pytest.mark.slow
def test_a_missing_leader_is_critical_even_if_a_majority_answers():
    with simulated_cluster() as cluster:
        url = cluster.leader()
        for process in cluster.processes:
            if process.files.url == url:
                process.kill()
            else:
                process._disk.delay = lambda: asyncio.sleep(100)
        time.sleep(10)

        said = doctor(others(cluster, url))

        assert said.code == CRITICAL
        assert "although a majority answers" in said["no-leader"]["Title"]


@pytest.mark.slow
def test_a_follower_whose_disk_hangs_falls_behind():
    with simulated_cluster() as cluster:
        operator = cluster.client.operator
        settings = replace(operator.autopilot_configuration(), max_trailing_logs=3)
        operator.set_autopilot_configuration(settings)
        url = others(cluster, cluster.leader())[0]
        (slow,) = (one for one in cluster.processes if one.files.url == url)
        slow._disk.delay = lambda: asyncio.sleep(100)
        for _ in range(5):
            cluster.add_node()

        said = doctor(cluster.leader())

        assert said.verdict == (WARNING, ["server-behind", "no-spare"])
        assert said["server-behind"]["Server"] == slow.files.name


@pytest.mark.slow
def test_a_removed_server_is_reported_as_no_member_then_as_non_voter_once_re_added():
    with simulated_cluster() as cluster:
        leader = cluster.leader()
        url = others(cluster, leader)[0]
        (files,) = (one.files for one in cluster.processes if one.files.url == url)
        cluster.client.operator.remove_peer(server_id=files.name)
        time.sleep(10)

        assert doctor(url).verdict == (CRITICAL, ["no-member"])
        assert doctor(leader).verdict == (WARNING, ["no-spare"])
        assert doctor(cluster.urls).verdict == (CRITICAL, ["no-member", "no-spare"])

        operator = cluster.client.operator
        settings = operator.autopilot_configuration()
        operator.set_autopilot_configuration(
            replace(settings, server_stabilization_time="1m")
        )
        operator.add_peer(files.name, address=files.peer, http=files.http)
        time.sleep(10)
        assert doctor(leader).verdict == (WARNING, ["no-vote", "no-spare"])
        time.sleep(60)
        assert doctor(cluster.urls).verdict == (OK, [])


@pytest.mark.slow
@pytest.mark.parametrize(("skew_s", "side"), [(90, "ahead"), (-90, "behind")])
def test_doctor_warns_of_a_server_whose_clock_is_skewed(skew_s, side):
    with (
        simulated_cluster() as cluster,
        cluster.skew_clock("follower", seconds=skew_s) as url,
    ):
        time.sleep(3)

        said = doctor(cluster.leader())

        assert said.verdict == (WARNING, ["clock"])
        title = f"The clock of {name_at(cluster, url)} is 1m30s {side}"
        assert said["clock"]["Title"] == title


@pytest.mark.slow
def test_a_step_of_the_time_is_named_only_to_a_permitted_caller():
    with simulated_cluster(1, settings={"acl_enabled": True}) as cluster:
        token = cluster.client.acl.bootstrap().secret_id
        with cluster.pause():
            time.sleep(60)
        time.sleep(2)

        assert "+1m" in doctor(cluster.url, "-token", token)["clock-step"]["Title"]
        assert "clock-step" not in doctor(cluster.url).checks


@pytest.mark.slow
def test_differing_state_digests_are_critical(monkeypatch):
    def own_steps(digester, state):
        form, (table, _), *rest = yield from steps(digester, state)
        return form, (table, MACHINE.get().encode().ljust(32)), *rest

    steps = Digester.steps
    monkeypatch.setattr(Digester, "steps", own_steps)
    with simulated_cluster(settings={"digest_entries": 10}) as cluster:
        for _ in range(10):
            cluster.add_node()
        time.sleep(1)

        assert doctor(cluster.urls).verdict == (CRITICAL, ["digests"])


@pytest.mark.slow
def test_a_peer_of_the_previous_release_is_named_only_to_a_permitted_caller(
    monkeypatch,
):
    def welcome(self, hello):
        answer = judge_hello(self, hello)
        is_old = MACHINE.get() == "server2" and hasattr(answer, "release")
        return replace(answer, release="0.12.0") if is_old else answer

    judge_hello = peers.Peers.judge_hello
    monkeypatch.setattr(peers.Peers, "judge_hello", welcome)
    with simulated_cluster(settings={"acl_enabled": True}) as cluster:
        token = cluster.client.acl.bootstrap().secret_id

        said = doctor(cluster.urls[0], "-token", token)

        assert said.verdict == (WARNING, ["releases"])
        assert "server2 0.12.0" in said["releases"]["Title"]
        assert said["releases"]["Command"].endswith("nodestate server install")
        assert "0.12.0" not in doctor(cluster.urls[0]).text


@pytest.mark.slow
def test_for_a_peer_that_is_too_old_doctor_advises_an_upgrade_and_no_restart(
    monkeypatch,
):
    def welcome(self, hello):
        answer = judge_hello(self, hello)
        is_old = MACHINE.get() == "server2" and hasattr(answer, "release")
        return replace(answer, release="0.11.0", state_version=11) if is_old else answer

    judge_hello = peers.Peers.judge_hello
    with simulated_cluster() as cluster:
        cluster.processes[1].kill()
        with monkeypatch.context() as patched:
            patched.setattr(peers.Peers, "judge_hello", welcome)
            cluster.processes[1].start()
            time.sleep(10)

            found = doctor(cluster.urls[0])["server-away"]

        assert found["Title"] == "server2 is refused, because its release is too old"
        assert "Upgrade from an older release" in found["Advice"]
        assert not found.get("Command")
        time.sleep(15)
        assert doctor(cluster.urls).verdict == (OK, [])


@pytest.mark.slow
def test_doctor_checks_the_token_even_without_a_leader():
    with simulated_cluster(settings={"acl_enabled": True}) as cluster:
        token = cluster.client.acl.bootstrap().secret_id
        time.sleep(1)
        with cluster.isolate("follower") as url:
            time.sleep(10)
            known, unknown = (
                doctor(url, "-token", one) for one in (token, KINDS["unknown"])
            )

        assert known.verdict == (CRITICAL, ["no-leader", *["server-away"] * 2])
        assert unknown.verdict == (CRITICAL, [*known.alarms, "token"])


@pytest.mark.slow
def test_lost_root_keys_are_critical_until_one_server_has_them_again():
    with simulated_cluster() as cluster:
        cluster.client.variables.put("db", {"password": "hunter2"})
        time.sleep(1)
        keyring = cluster.processes[0]._disk.read_file("keyring")
        for process in cluster.processes:
            process.kill()
        for process in cluster.processes:
            process._disk.remove_file("keyring")
            process.start()
        time.sleep(10)

        assert doctor(cluster.urls).verdict == (CRITICAL, ["root-keys"] * 3)

        cluster.processes[0]._disk.replace_file("keyring", keyring)
        time.sleep(30)
        assert doctor(cluster.urls).verdict == (OK, [])


def test_the_paused_scheduler_warning_can_be_ignored_or_ended_by_the_advised_command():
    with simulated_cluster(1) as cluster:
        operator = cluster.client.operator
        operator.set_scheduler_configuration(
            replace(operator.scheduler_configuration(), pause_eval_broker=True)
        )
        said = doctor(cluster.url)
        assert said.verdict == (WARNING, ["scheduler-paused"])
        assert doctor(cluster.url, "-ignore", "scheduler-paused").verdict == (OK, [])

        mend(said["scheduler-paused"], cluster)

        assert doctor(cluster.url).verdict == (OK, [])


# One server with real files and sockets, in this process


@asynccontextmanager
async def serving(config, parts=server.SYSTEM_PARTS):
    running = RunningServer(config, parts)
    try:
        running.at = await running.url()
        yield running
    finally:
        await running.end()


def has_leader(said):
    return "no-leader" not in said.checks


def lone(tmp_path, **settings):
    """A disk that is really short must not fail these tests."""
    spared = {"history_free_bytes_min": 0, "backup_free_bytes_min": 0}
    return quick_config(tmp_path, **{**spared, **settings})


@pytest.mark.slow
async def test_low_disk_space_is_a_warning_and_a_full_disk_is_critical(
    tmp_path, monkeypatch
):
    async with serving(lone(tmp_path, history_free_bytes_min=1 << 50)) as running:
        short = await doctor_until(
            lambda said: has_leader(said) and said.code, running.at
        )
        usage = shutil.disk_usage(tmp_path)._replace(free=3 << 20)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        full = await doctor_until(lambda said: "3 MiB" in said.text, running.at)

    assert short.verdict == (WARNING, ["disk"])
    assert full["disk"]["Severity"] == "critical"


@pytest.mark.slow
async def test_backups_that_fail_say_why_until_they_work(tmp_path):
    backups = tmp_path / "volume" / "backups"
    config = lone(tmp_path, backup_dir=str(backups), backup_interval_s=1.0)
    async with serving(config) as running:
        said = await doctor_until(
            lambda said: "backup-failing" in said.checks, running.at
        )
        backups.parent.mkdir()
        mended = await doctor_until(
            lambda said: said.code == OK and "backup is" in said.text, running.at
        )

    assert said["backup-failing"]["Title"].endswith("fail, and it has none")
    assert f"No such file or directory: '{backups}'" in said["backup-failing"]["Advice"]
    assert mended.checks == ["no-spare"]
    assert "newest backup" not in said.text


@pytest.mark.slow
async def test_a_backup_failure_that_begins_during_a_check_is_shown_only_with_its_cause(
    tmp_path, monkeypatch
):
    def error(backups):
        cause, backups._error = backups._error, "too late"
        return cause

    monkeypatch.setattr(server.Backups, "error", error)
    async with serving(lone(tmp_path)) as running:
        first, second = [await asyncio.to_thread(doctor, running.at) for _ in range(2)]

    assert "backup-failing" not in first.checks
    assert "too late" in second["backup-failing"]["Advice"]


class HurriedClock(SystemClock):
    ahead_s = 0.0

    def monotonic_s(self):
        return time.monotonic() + self.ahead_s


async def test_an_unformed_cluster_is_reported_with_no_leader_and_no_recent_backup(
    tmp_path,
):
    settings = {"backup_dir": str(tmp_path), "backup_interval_s": 1.0, "join": True}
    port = free_ports()
    addresses = {"http": f"127.0.0.1:{port}", "peer": f"127.0.0.1:{port + 1}"}
    config = replace(lone(tmp_path), **settings, **addresses)
    clock = HurriedClock()
    async with serving(config, server.Parts(clock=clock)) as running:
        clock.ahead_s = 3.0
        said = await asyncio.to_thread(doctor, running.at)

    assert said.verdict == (CRITICAL, ["no-leader", "backup-old"])
    assert said["no-leader"]["Title"].endswith("is in no cluster yet")


async def test_a_server_waiting_to_join_is_reported_even_beside_a_healthy_cluster(
    tmp_path,
):
    port = free_ports()
    addresses = {"http": f"127.0.0.1:{port}", "peer": f"127.0.0.1:{port + 1}"}
    config = replace(lone(tmp_path), name="new", join=True, **addresses)
    async with serving(config) as waiting, running_api() as api:
        urls = [waiting.at, f"http://127.0.0.1:{api.port}"]
        said = await asyncio.to_thread(doctor, urls)

    assert said.verdict == (CRITICAL, ["no-leader"])
    assert said["no-leader"]["Title"] == "new is in no cluster yet"


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("is_sealed", [False, True])
async def test_doctor_notes_backups_that_lack_the_keys_of_existing_variables(
    tmp_path, is_sealed
):
    keys = [str(pyrage.x25519.Identity.generate().to_public())] * is_sealed
    config = replace(
        lone(tmp_path, backup_dir=str(tmp_path / "b")), backup_public_keys=tuple(keys)
    )
    async with serving(config) as running:
        before = await doctor_until(has_leader, running.at)
        words = ["var", "put", "-address", running.at, "db", "a=b"]
        assert (await asyncio.to_thread(run_command, words)).code == 0
        after = await doctor_until(has_leader, running.at)

    assert before.checks == ["no-spare"]
    assert after.checks == ["no-spare", *["backups-unsealed"] * (not is_sealed)]


@pytest.mark.slow
async def test_doctor_reports_an_unusable_history_file(tmp_path):
    (tmp_path / "data" / "history.sqlite").mkdir(parents=True)
    async with serving(lone(tmp_path)) as running:
        said = await doctor_until(lambda said: "history" in said.checks, running.at)

    assert said["history"]["Title"].endswith("cannot use its history file")


# Processes with TLS


def https_server(tmp_path, settings):
    return RealServer(tmp_path / "server", history_free_bytes_min=0, **settings)


def https_settings(tmp_path, authority, **more):
    certificate, key = write_pair(tmp_path, "own", server_pair(authority, **more))
    return {
        "http_tls_cert": certificate,
        "http_tls_key": key,
        "http_tls_client_ca": write_authority(tmp_path, authority),
    }


def authority_for(days):
    return new_authority(validity_of(time.time_ns() - 30 * 86_400 * 10**9, days + 30))


@pytest.mark.slow
def test_an_expiring_certificate_is_warned_of_until_its_replacement_is_reloaded(
    tmp_path,
):
    authority = authority_for(1000)
    settings = https_settings(tmp_path, authority, days=10)
    trust = "-ca-cert", settings["http_tls_client_ca"]
    with https_server(tmp_path, settings) as running:
        https_settings(tmp_path, authority, days=365)
        said = until(has_leader, f"https://{running.address}", *trust)
        running.reload()
        until(lambda said: said.code == OK, f"https://{running.address}", *trust)

    assert said.verdict == (WARNING, ["certificate-expiry"])
    assert said["certificate-expiry"]["Title"].endswith("(http) expires in 9 days")


@pytest.mark.slow
def test_doctor_distinguishes_an_expired_certificate_from_an_untrusted_one(
    tmp_path,
):
    settings = https_settings(tmp_path, authority_for(1000), days_ago=13, days=10)
    other = write_authority(tmp_path, authority_for(1000), stem="other")
    with https_server(tmp_path, settings) as running:
        expired, untrusted, unverified = [
            until(has_leader, f"https://{running.address}", *flags)
            for flags in (
                ["-ca-cert", settings["http_tls_client_ca"]],
                ["-ca-cert", other],
                ["-tls-skip-verify"],
            )
        ]

    assert expired.verdict == unverified.verdict == (CRITICAL, ["certificate-expiry"])
    assert "cluster renew" in expired["certificate-expiry"]["Command"]
    assert unverified["certificate-expiry"]["Title"].endswith("expired 3 days ago")
    assert untrusted.verdict == (UNKNOWN, ["address"])
    assert "-ca-cert" in untrusted["address"]["Advice"]


@pytest.mark.slow
def test_doctor_warns_of_an_expiring_ca_and_a_certificate_that_lacks_a_name(tmp_path):
    authority = authority_for(60)
    settings = https_settings(tmp_path, authority, days=50)
    rpc = {
        "rpc": "127.0.0.1:0",
        "rpc_tls_cert": settings["http_tls_cert"],
        "rpc_tls_key": settings["http_tls_key"],
        "rpc_tls_ca": settings["http_tls_client_ca"],
    }
    trust = "-ca-cert", settings["http_tls_client_ca"]
    with https_server(tmp_path, settings | rpc) as running:
        said = until(has_leader, f"https://{running.address}", *trust)
        https_settings(tmp_path, authority, days=50, dns_names=["server.global.nomad"])
        running.reload()
        until(
            lambda said: said.alarms == ["ca-expiry"],
            f"https://{running.address}",
            *trust,
        )

    assert said.verdict == (WARNING, ["ca-expiry", "certificate-names"])
    assert said["ca-expiry"]["Title"].endswith("expires in 59 days")
    advice = said["certificate-names"]["Advice"]
    assert "-additional-dnsname server.global.nomad" in advice


@pytest.mark.slow
def test_a_fresh_cluster_from_cluster_init_has_no_findings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    flags = (["-server", f"{name}=127.0.0.1:{free_ports()}"] for name in "abc")
    words = ["cluster", "init", "-out", "prod", *itertools.chain(*flags)]
    assert run_command(words, clock=SystemClock(), ids=SystemIdSource()).code == 0
    admin = admin_environment()
    address = admin["NODESTATE_ADDR"]
    quick = (
        "-formation-wait-s 0 -segment-bytes 1048576"
        " -backup-free-bytes-min 0 -history-free-bytes-min 0"
    )

    def start(name):
        words = f"-m nodestate agent -config prod/{name}/server.toml {quick}".split()
        stack.callback(
            stack.enter_context(subprocess.Popen([sys.executable, *words])).kill
        )

    with ExitStack() as stack:
        start("a")
        early = until(lambda said: not has_leader(said), address, environment=admin)
        start("b")
        start("c")
        said = until(lambda said: said.code == OK, address, environment=admin)

    assert early.verdict == (CRITICAL, ["no-leader", "address", "address", "token"])
    assert said.checks == []


# Servers whose settings name a public address; only the loopback interface is listened on.

PUBLIC = {"http": "192.0.2.1:4646"}


def of(api, *flags):
    return asyncio.to_thread(doctor, f"http://127.0.0.1:{api.port}", *flags)


async def test_doctor_warns_of_a_public_address_without_acls_or_agent_tls():
    async with running_api(**PUBLIC, rpc="192.0.2.1:4648") as api:
        said = await of(api)

    assert said.verdict == (WARNING, ["open-access", "agents-without-tls"])
    assert "acl_enabled = true" in said["open-access"]["Advice"]


async def test_doctor_warns_of_unbootstrapped_acls_and_of_anonymous_write_access():
    async with running_api(**PUBLIC, acl_enabled=True, rpc="127.0.0.1:4648") as api:
        assert (await of(api))["open-access"]["Command"] == "nodestate acl bootstrap"

        token = "-token", (await api.put("/v1/acl/bootstrap")).json["SecretID"]
        api.replica.apply(put_policies(anonymous='node { policy = "read" }'))
        assert (await of(api, *token)).verdict == (OK, [])

        for what in 'namespace "a"', "node", "operator", "agent":
            api.replica.apply(put_policies(anonymous=what + ' { policy = "write" }'))
            said = await of(api, *token)
            assert "delete anonymous" in said["open-access"]["Command"]


async def test_a_configured_bootstrap_token_avoids_the_open_access_warning():
    settings = {"acl_enabled": True, "acl_bootstrap_sha256": "ab" * 32}
    async with running_api(**PUBLIC, **settings) as api:
        assert (await of(api)).verdict == (UNKNOWN, ["token"])


async def test_a_dead_address_is_still_a_warning_when_a_token_is_missing():
    async with running_api(acl_enabled=True) as api:
        urls = [f"http://127.0.0.1:{api.port}", NO_SERVER]
        said = await asyncio.to_thread(doctor, urls)

    assert said.verdict == (WARNING, ["address", "token"])


@pytest.mark.slow
async def test_doctor_needs_agent_read_to_see_more_than_the_public_metrics():
    async with running_api(acl_enabled=True, rpc="192.0.2.1:4648") as api:
        guarded = await guard(api)
        secrets = {
            **KINDS,
            "agent": guarded.may(rules='agent { policy = "read" }'),
            "operator": guarded.may(rules='operator { policy = "write" }'),
        }
        said = {kind: await of(api, "-token", one) for kind, one in secrets.items()}

    for kind, one in said.items():
        is_permitted = kind in {"read", "write", "management", "agent"}
        told = (WARNING, ["agents-without-tls"]), (UNKNOWN, ["token"])
        assert one.verdict == told[not is_permitted], kind
        (server,) = json.loads(one.text)["Servers"]
        assert (server["Release"] == "unknown") != is_permitted, kind


async def test_doctor_warns_of_an_audit_log_that_cannot_be_written(
    tmp_path, monkeypatch
):
    def append(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with running_api(audit_file=str(tmp_path / "audit.jsonl")) as api:
        with monkeypatch.context() as patch:
            patch.setattr(AuditFile, "append", append)
            await api.register()
            await api.until(lambda: api.gauge("nodestate_api_audit_failing"))

            assert (await of(api)).verdict == (WARNING, ["audit-log"])


# No server to ask


def test_a_check_that_does_not_exist_cannot_be_ignored():
    with simulated_cluster(1) as cluster:
        ran = run_command(["doctor", "-address", cluster.url, "-ignore=backup-off"])

    assert (ran.code, ran.out) == (UNKNOWN, "")
    assert 'did you mean "backups-off"' in ran.err


def test_doctors_check_names_match_the_source_and_the_reference_page():
    listed = REFERENCE.read_text(encoding="utf-8").partition("## Checks")[2]
    rules = Path(findings.__file__).read_text(encoding="utf-8")

    assert set(re.findall(r"^\| `(.*?)` \|", listed, re.MULTILINE)) == CHECKS
    assert set(re.findall(r'check="(.*?)"', rules)) <= CHECKS


def test_an_unreachable_cluster_is_critical_even_with_ignore_address():
    said = doctor(NO_SERVER, "-ignore", "address")

    assert said.verdict == (CRITICAL, ["address"])
    assert said["address"]["Title"] == f"Nothing answers at {NO_SERVER}"


def test_doctor_times_out_on_a_frozen_single_server():
    with simulated_cluster(1) as cluster, cluster.pause() as url:
        began_s = time.monotonic()

        assert doctor(url).verdict == (CRITICAL, ["address"])
        assert time.monotonic() - began_s < doctor_command.ANSWER_S_MAX + 1


def test_a_404_from_the_doctor_route_is_unknown_and_blamed_on_another_program():
    with simulated_cluster(1) as cluster, cluster.answer_with(404, path=DOCTOR):
        said = doctor(cluster.url)

    assert said.verdict == (UNKNOWN, ["address"])
    assert "no server of nodestate" in said["address"]["Advice"]


@pytest.mark.parametrize("words", [["-address", "ftp://x"], ["server1"], ["-jsno"]])
def test_a_usage_error_of_doctor_exits_with_the_code_for_unknown(words):
    ran = run_command(["doctor", *words])

    assert (ran.code, ran.out) == (UNKNOWN, "")


@pytest.mark.slow
async def test_a_deleted_journal_is_critical_and_shutdown_saves_a_snapshot(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("nodestate.replication.rescue.CHECK_S", 0.05)
    running = RunningServer(quick_config(tmp_path))
    url = await running.url()
    await doctor_until(lambda said: "no-leader" not in said.checks, url)
    (tmp_path / "data/journal-00000001.log").unlink()

    said = await doctor_until(lambda said: "journal" in said.checks, url)
    (tmp_path / "data").rename(tmp_path / "moved")
    await running.end()

    assert said.code == CRITICAL
    assert "journal-00000001.log is gone" in said["journal"]["Title"]
    assert "operator import" in said["journal"]["Advice"]
    assert list(tmp_path.glob("data/snapshot-*.snap"))
