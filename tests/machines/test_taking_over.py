"""Services that were made by hand are taken over, changed and removed, on a real systemd."""

import pytest

from tests.machines.network import private_network
from tests.waiting import until

pytestmark = pytest.mark.slow

SERVER_BY_HAND = """
nodestate cluster init -out prod -server a=10.0.0.1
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

        run("nodestate node uninstall -delete-data; nodestate server uninstall")
        run(TASK, exits=1)
        run("test ! -e /var/lib/nodestate-node -a -e /var/lib/nodestate/data/lock")

        # A takeover that fails has moved the data, which the earlier unit still needs.
        run(SERVER_ELSEWHERE)
        run("NODESTATE_RPC=10.0.0.1:22 nodestate server install", exits=1)
        until(lambda: "nap" in run(JOBS, exits=None))
        run("nodestate server install")
        assert "nap" in run(JOBS)
