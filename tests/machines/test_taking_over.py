"""Tests that hand-made systemd services are taken over, changed and removed, on a real systemd."""

import re

import pytest

from tests.machines.network import private_network
from tests.waiting import until

pytestmark = pytest.mark.release

SERVER_BY_HAND = """
echo '127.0.1.1 one.lan one' >> /etc/hosts
nodestate cluster init -out prod -server a=one.lan
cp -r prod/a /var/lib/nodestate
for user in nodestate nodestate-node; do useradd --system --user-group $user; done
chown -R nodestate: /var/lib/nodestate
cp prod/a/nodestate.service prod/nodestate-node.service /etc/systemd/system
systemctl enable --now nodestate
"""
NODE_BY_HAND = """
. prod/admin.env
mkdir -p /etc/nodestate
cat > /etc/nodestate/node.env <<END
NODESTATE_ADDR=$NODESTATE_ADDR
NODESTATE_JOIN_TOKEN=$(nodestate node join-token create -quiet)
END
systemctl enable --now nodestate-node
nodestate job run -detach - <<END
job "nap" {
  task "nap" {
    driver = "raw_exec"
    service { name = "nap" }
    config {
      command = "/bin/sleep"
      args    = ["infinity"]
    }
  }
}
END
"""
FULL_DISK = """
cp -a /etc/nodestate settings
mount -t tmpfs -o size=1m,mode=755 full /etc/nodestate
cp -a settings/. /etc/nodestate
! cat /dev/zero > /etc/nodestate/filler
"""
HANG_UP_AFTER_THE_STOP = """
mkdir hanging
cat > hanging/systemctl <<'END'
#!/bin/sh -e
/usr/bin/systemctl "$@"
[ $1 != stop ] || kill -HUP $PPID
END
chmod +x hanging/systemctl
! PATH=$PWD/hanging:$PATH nodestate node install -class other
"""
SERVER_ELSEWHERE = """
rm -r /var/lib/nodestate/backups /etc/nodestate
mkdir -p /srv
mv /var/lib/nodestate /srv/a
chown -R daemon: /srv/a
sed 's,/var/lib/nodestate,/srv/a,; s/^User=.*/User=daemon/' prod/a/nodestate.service \\
  > /etc/systemd/system/nodestate.service
systemctl daemon-reload
systemctl start nodestate
"""
TUNNELS = ("wg-quick@any", "openvpn-client@any", "tailscaled", "nebula")
# Each notes what still runs at its stop. `nebula` would close a cycle through the target.
TUNNELS_AFTER_THE_INSTALL = f"""
cd /etc/systemd/system
cat > stand-in <<'END'
[Service]
RemainAfterExit=yes
ExecStart=/bin/true
ExecStop=/bin/sh -c 'echo %p $$(pgrep -x "nodestate|sleep") >> /root/stopped'
[Install]
WantedBy=multi-user.target
END
for unit in {" ".join(TUNNELS)}; do cp stand-in ${{unit%any}}.service; done
printf '[Unit]\\nAfter=multi-user.target\\n' >> nebula.service
systemctl enable --now {" ".join(TUNNELS)}
"""
IN_VAIN = (
    "-docker -dns 127.0.0.1:8600 -host-network vpn=wg0 -host-volume db=/srv/n-fs/db"
)
JOBS = ". prod/admin.env; nodestate job status"
TASK = "pgrep -u nodestate-node -x sleep"
AGENT = "systemctl show -p MainPID nodestate-node"


def test_services_made_by_hand_are_taken_over_and_no_task_stops():
    with private_network() as network:
        (machine,) = network.boot(one="10.0.0.1")
        run = machine.run
        run(SERVER_BY_HAND)
        until(lambda: machine.path("/var/lib/nodestate/data/lock").exists())
        run("nodestate server install")
        run("for port in 4646 4647 4648; do : </dev/tcp/10.0.0.1/$port; done")
        run(NODE_BY_HAND)
        task = until(lambda: run(TASK, exits=None))

        run("nodestate node install")
        run("grep -r nsjoin1 /etc/nodestate /var/lib/nodestate-node", exits=1)
        run("runuser -u nodestate-node cat /var/lib/nodestate-node/node.json", exits=1)
        run("test -d ~nodestate-node")

        agent = run(AGENT)
        run("nodestate node install -address https://10.0.0.1:1", exits=1)
        assert run(AGENT) == agent

        run(FULL_DISK)
        for role in ("node", "server"):
            assert "No space left" in run(f"nodestate {role} install", exits=1)
        assert run(AGENT) == agent
        run("systemctl is-active nodestate")
        run("diff -r -x filler settings /etc/nodestate; umount /etc/nodestate")

        run(HANG_UP_AFTER_THE_STOP)
        assert not run("find /etc -name '.install-*'")
        until(lambda: run(AGENT) != "MainPID=0\n")

        run("""sed -i 's/^rpc = .*/rpc = "10.0.0.1:22"/' prod/a/server.toml""")
        assert "10.0.0.1:22" in run("nodestate server install prod/a", exits=1)
        run("systemctl start nodestate")
        assert run(TASK) == task

        reboot_with_tunnels(machine)
        uninstall(run)
        run("test ! -e /var/lib/nodestate-node -a -e /var/lib/nodestate/data/lock")

        # A takeover that fails has moved the data, which the earlier unit still needs.
        run(SERVER_ELSEWHERE)
        run("NODESTATE_RPC=10.0.0.1:22 nodestate server install", exits=1)
        until(lambda: "nap" in run(JOBS, exits=None))
        run("nodestate server install")
        assert "nap" in run(JOBS)


def reboot_with_tunnels(machine):
    run = machine.run
    run(TUNNELS_AFTER_THE_INSTALL)

    machine.reboot()

    assert set(run("cat stopped").splitlines()) == {x.split("@")[0] for x in TUNNELS}
    until(lambda: run(TASK, exits=None))
    run(f"systemctl is-active {' '.join(TUNNELS)}")
    assert "ordering cycle" not in run("journalctl")
    scope = run("systemctl show -p TasksMax,After 'nodestate-task-*.scope'")
    assert "TasksMax=infinity" in scope
    assert "nodestate.slice" in scope
    order = run("systemctl show -p After nodestate.slice")
    assert all(one in order for one in TUNNELS)


def uninstall(run):
    services = ". prod/admin.env; nodestate service list"
    until(lambda: "nap" in run(services))

    assert "Warning" not in run("nodestate node uninstall")
    run(TASK, exits=1)
    assert "nap" not in run(services, exits=None)
    assert " lost " in run(f"{JOBS} nap")

    said = run(f"mkdir -p /srv/n-fs/db; nodestate node install {IN_VAIN} 2>&1")
    assert "x2dfs.mount" in run("systemctl show -p After nodestate-node")
    for words in ("docker is unhealthy", "use -dns", "has no address", "limits"):
        assert re.search(f"(?m)^Warning: .*{words}", said), said
    assert said.endswith("see the warnings above.\n")

    run("nodestate server uninstall")
    assert "no server was told" in run("nodestate node uninstall -delete-data")
    run(TASK, exits=1)
    assert not run("find /etc/systemd -name 'nodestate*.conf' -o -name '*@*.d'")
