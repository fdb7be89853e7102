"""Tests which command lines count as ending a machine at once. The lines are only
parsed, never run.
"""

import shlex

import pytest

from nodestate.testing.power_commands import THIS_MACHINE, machine_ended_by


@pytest.mark.parametrize(
    ("line", "machine", "twin"),
    [
        ("reboot -f", THIS_MACHINE, "reboot --help"),
        ("halt -p", THIS_MACHINE, "halt -w"),
        ("shutdown -h +0", THIS_MACHINE, "shutdown -h +1"),
        ("shutdown now -r", THIS_MACHINE, "shutdown"),
        ("shutdown -r now bye", THIS_MACHINE, "shutdown -r +30 save now"),
        ("shutdown -t 5 -hP now", THIS_MACHINE, "shutdown -hk now"),
        ("shutdown --no-wall 0", THIS_MACHINE, "shutdown -c now"),
        ("systemctl --no-wall reboot", THIS_MACHINE, "systemctl --dry-run reboot"),
        ("systemctl --message a poweroff", THIS_MACHINE, "systemctl stop reboot"),
        ("systemctl reboot --when=now", THIS_MACHINE, "systemctl reboot --when +1h"),
        ("systemctl -H n1 halt", "n1", "systemctl -M box halt"),
        ("systemctl --host=n1 halt", "n1", "systemctl -h halt"),
        ("sudo -nu root /sbin/poweroff", THIS_MACHINE, "sudo -l reboot"),
        ("sudo sh -c 'sync; reboot'", THIS_MACHINE, "sudo sh -c 'sleep 600; reboot'"),
        ("ssh -o X=y me@n1 'sudo reboot'", "me@n1", "ssh n1 last reboot"),
        ("ssh -J n2 n1 -t -- reboot", "n1", "ssh -G n1 reboot"),
        ("ssh n2 ssh n1 reboot", "n1", "ssh reboot"),
        ("ssh n1 'nohup reboot >/dev/null 2>&1 &'", "n1", "ssh n1 'echo reboot | at 3'"),
        ("ssh n1 'sudo apt upgrade && reboot'", "n1", "ssh n1 'wait-for-it && reboot'"),
        ("ssh n1 'echo a\nreboot'", "n1", "ssh n1 'echo \"a; reboot\"'"),
        ("ssh n1 'reboot || true'", "n1", "ssh n1 'true || reboot'"),
        ("ssh n1 '\"reboot\"'", "n1", "ssh n1 '\"reboot'"),
        ("sudo sudo reboot", THIS_MACHINE, "sudo " * 10 + "reboot"),
    ],
)  # fmt: skip
def test_commands_that_end_a_machine_now_are_told_from_harmless_lookalikes(
    line, machine, twin
):
    assert machine_ended_by(shlex.split(line)) == machine
    assert machine_ended_by(shlex.split(twin)) == ""
