"""Tests `node probe` with real pings and name servers, in a network namespace
with only loopback.
"""

import asyncio
import errno
import os
import select
import socket
import struct
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest
from dns import message, query, rcode, rdatatype, rrset

from cluster.bench.nomad import BOX, ROOT, missing_for_box
from nodestate.cli.inventory import dialing, host_names, pinging
from tests.cli.conftest import run_command

SYSCTLS = Path("/proc/sys/net/ipv4")


def test_an_echo_request_has_its_checksum():
    assert pinging.echo_request(8, 1, b"\xff\xf0").hex() == "0800f80d00000001fff0"


@pytest.mark.slow
def test_real_pings_and_dns_distinguish_a_dead_machine_from_a_local_error(tmp_path):
    if missing := missing_for_box(needs_nomad=False):
        pytest.skip(missing)
    program = f"from {__name__} import story; story({str(tmp_path)!r})"

    assert subprocess.call([*BOX, sys.executable, "-c", program], cwd=ROOT) == 0


def story(directory):
    assert [name for _, name in socket.if_nameindex()] == ["lo"]
    dialing.NEIGHBOUR_STATISTICS = ()
    forbidden_pings_name_the_sysctl()
    (SYSCTLS / "ping_group_range").write_text("0 0")
    loopback_answers()
    assert dialing.has_route("127.0.0.2")
    assert dialing.has_route("::1") == (ping("::1").pop()[0] == "ready")
    assert ping("192.0.2.1") == {(None, "network is unreachable (ENETUNREACH)")}
    (SYSCTLS / "icmp_echo_ignore_all").write_text("1")
    only_the_machines_reply_counts()
    only_name_servers_confirm_a_missing_name(Path(directory))


def ping(*hosts):
    async def probe_all():
        with closing(dialing.Dialer()) as dialer:
            return await asyncio.gather(*(dialer.probe(one, ["ping"]) for one in hosts))

    return {one[:2] for one in asyncio.run(probe_all())}


def forbidden_pings_name_the_sysctl():
    for flag in ("-ping", "-port=ping"):
        ran = run_command(["node", "probe", flag, "-every=1s"])
        assert (ran.code, "net.ipv4.ping_group_range" in ran.err) == (1, True), ran
    ((status, cause),) = ping("127.0.0.1")
    assert (status, "net.ipv4.ping_group_range" in cause) == (None, True)


def loopback_answers():
    hosts = ["127.0.0.2"] * 500 + ["::ffff:127.0.0.3"]
    if Path("/proc/net/if_inet6").exists():
        hosts += ["::1", "0:0::0001"]
    assert ping(*hosts) == {("ready", "ping answers")}
    assert ping("127.255.255.255") == {(None, "permission denied (EACCES)")}


def send_icmp(kind, code, rest, sender="127.0.0.2"):
    checksum = -int.from_bytes(bytes([kind, code]) + rest) % 0xFFFF
    with socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_ICMP) as machine:
        machine.bind((sender, 0))
        machine.sendto(
            struct.pack("!BBH", kind, code, checksum) + rest, ("127.0.0.1", 0)
        )


def error_after(*answers, lost_count=0):
    """Play the machine: each of `answers` gets the request, with its IP header."""

    async def play():
        with socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_ICMP) as machine:
            task = asyncio.create_task(pinging.ping_error("127.0.0.2"))
            for _ in range(lost_count + 1):
                # The answer comes before the ping's next step, however slow this process is.
                while not select.select([machine], [], [], 0)[0] and not task.done():  # noqa: ASYNC110
                    await asyncio.sleep(0)
                request = machine.recv(256, socket.MSG_DONTWAIT)
            for answer in answers:
                answer(request)
            return await task

    return asyncio.run(play())


def only_the_machines_reply_counts():
    def reply(request, **sender):
        send_icmp(0, 0, request[24:], **sender)

    def error(kind, code):
        return lambda request: send_icmp(kind, code, bytes(4) + request)

    def earlier_reply(request):
        reply(request[:-8] + bytes(8))

    def strangers_reply(request):
        reply(request, sender="127.0.0.3")

    assert error_after(earlier_reply, strangers_reply, reply) == 0
    assert error_after(error(5, 1), reply) == 0  # a redirect
    assert error_after(error(3, 0)) == errno.ENETUNREACH
    assert error_after(error(3, 1)) == errno.EHOSTUNREACH
    pinging.REPLY_S_MAX = 0  # as if the prober stood still during each wait
    assert error_after(reply, lost_count=1) == 0
    assert error_after(earlier_reply, strangers_reply) == errno.ETIMEDOUT
    assert ping("127.0.0.2") == {("down", "ping: no answer")}


ZONE = {
    "empty.one.test.": "NOERROR",
    "failing.two.test.": "SERVFAIL",
    "refused.": "REFUSED",
    "silent.one.test.": "silence",
    "referred.one.test.": "referral",
    "four.one.test.": "NOERROR",
    "four.two.test.": "A 127.0.0.1",
    "six.one.test.": "AAAA ::1",
    "own.three.test.": "SERVFAIL",
}


def serve_zone(server):
    while True:
        question, _, asker = query.receive_udp(server)
        (asked,) = question.question
        kind, _, address = ZONE.get(str(asked.name), "NXDOMAIN").partition(" ")
        answer = message.make_response(question, kind != "referral")
        if kind == rdatatype.to_text(asked.rdtype):
            answer.answer.append(rrset.from_text(asked.name, 0, "IN", kind, address))
        answer.set_rcode(getattr(rcode, kind, rcode.NOERROR))
        if kind != "silence":
            query.send_udp(server, answer, asker)


def only_name_servers_confirm_a_missing_name(directory):
    for name, text in {
        "resolv.conf": "nameserver 127.0.0.1\nsearch one.test two.test\n",
        "nsswitch.conf": "hosts: files\n",  # `EAI_NONAME`, whatever the name server does
    }.items():
        (directory / name).write_text(text)
        subprocess.check_call(["mount", "--bind", directory / name, f"/etc/{name}"])
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))
    threading.Thread(target=serve_zone, args=[server], daemon=True).start()
    doubt = "the look-up failed: no name server confirms that the name has no address"

    assert ping("gone", "gone.local", "empty", "failing.", "own") == {
        ("down", "its host name has no address")
    }
    assert ping("failing", "refused", "referred", "four", "six") == {(None, doubt)}
    os.environ["LOCALDOMAIN"] = "one.test three.test"
    assert ping("own") == {(None, doubt)}
    # Nothing listens at 127.0.0.2.
    settings = (directory / "resolv.conf").read_text()
    (directory / "resolv.conf").write_text(f"{settings}nameserver 127.0.0.2\n")
    assert ping("gone") == {("down", "its host name has no address")}
    host_names.RESEND_S = -1.9  # leaves 0.1 s of dnspython's timeout
    assert ping("silent") == {(None, doubt)}
    for text in ("", "nameserver wrong\n", f"nameserver 127.0.0.2\n{settings}"):
        (directory / "resolv.conf").write_text(text)
        assert ping("gone") == {(None, doubt)}
