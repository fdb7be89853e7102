"""Tests `node install -dns` beside a real systemd-resolved, with a VPN and DNSSEC."""

import shutil

import pytest

from tests.machines.network import ROOT, private_network
from tests.waiting import until

RESOLVED = ROOT / ".data/resolved"
SET_UP = """
cp -r /root/resolved/usr/{bin,lib,share} /root/resolved/lib /usr
systemd-sysusers systemd-resolve.conf
systemctl reload dbus
systemd-run -q nodestate up -servers 1
printf '[Resolve]\\nDNS=127.0.0.7\\nDNSSEC=yes\\n' >/etc/systemd/resolved.conf
systemctl daemon-reload
systemctl start systemd-resolved
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
sed -i '/^hosts/s/$/ dns/' /etc/nsswitch.conf
ip link add vpn up type bridge
ip address add 10.7.0.1/24 dev vpn
resolvectl dns vpn 10.7.0.1
resolvectl domain vpn '~corp.test'
"""
ASK = """cd /root; /opt/nodestate/bin/python - <<'EOF'
from dns import message, query
from resolver import resolving

with resolving("127.0.0.7") as public, resolving("10.7.0.1") as private:
    for name in ("db.corp.test", "www.test"):
        assert query.udp(message.make_query(name, "A"), "127.0.0.1", 60, 8600).answer
print(*set(public), "|", *set(private))
EOF"""
FIND = "getent ahosts 0a000001.addr.consul"


@pytest.mark.release
@pytest.mark.skipif(
    not RESOLVED.exists(), reason="needs systemd-resolved: run .ci/programs"
)
def test_systemd_resolved_sends_only_names_under_consul_to_the_agent():
    with private_network() as network:
        (node,) = network.boot(node1="10.0.0.11")
        shutil.copytree(RESOLVED, node.path("/root/resolved"), symlinks=True)
        shutil.copy(ROOT / "tests/agents/resolver.py", node.path("/root"))
        node.run(SET_UP)
        until(lambda: "alive" in node.run("nodestate server members", exits=None))

        said = node.run("nodestate node install -raw-exec -dns 127.0.0.1:8600")

        assert ".consul" not in said
        assert "Global: 127.0.0.7\n" in node.run("resolvectl dns")
        assert node.run(ASK) == "www.test. | db.corp.test.\n"
        assert "10.0.0.1" in node.run(f"systemctl restart systemd-resolved; {FIND}")

        node.run("""
            resolvectl revert vpn
            printf '[Resolve]\\nFallbackDNS=127.0.0.7\\n' >/etc/systemd/resolved.conf
            systemctl restart systemd-resolved
        """)
        assert "only FallbackDNS" in node.run("nodestate node install")
        node.run("ip link show nodestate0", exits=1)

        node.run("systemctl stop systemd-resolved")  # which leaves its files
        assert "does not run" in node.run("nodestate node route-dns 8600", exits=1)
        node.run("ip link show nodestate0", exits=1)
        node.run("systemctl start systemd-resolved")

        node.run("resolvectl dns vpn 10.7.0.1; systemctl restart nodestate-node")
        until(lambda: "10.0.0.1" in node.run(FIND, exits=None))
        node.run("nodestate node uninstall")
        node.run("ip link show nodestate0", exits=1)
        assert not node.run("find /etc/systemd -type f -path '*nodestate*'")
