"""Tests the `cluster` commands: the files they write, what they refuse, and that
servers run from them.
"""

import errno
import json
import shutil
import stat
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pyrage
import pytest
from cryptography import x509

from nodestate.clock import SystemClock, SystemIdSource
from nodestate.config.sources import load_config
from nodestate.formats.sealing import seal, unseal
from nodestate.local.processes import _claim_port, take_free_ports
from nodestate.model.acl import secret_digest
from nodestate.tls.certificates import expires_at_s, subject_of
from nodestate.tls.contexts import Holder, holder_of
from tests.cli.conftest import run_command
from tests.cli.pipes import Grep
from tests.systems import replace_syncs
from tests.waiting import read_until

THREE = "-server a=10.0.0.1 -server b=B.example.org:5000 -server c=[fd00::3]"
LOCAL = "127.0.0.1"
CHECK = "agent -check -config prod/a/server.toml"


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(words, **more):
    return run_command(words.split(), clock=SystemClock(), ids=SystemIdSource(), **more)


def good(words, **more):
    ran = run(words, **more)
    assert (ran.code, ran.err) == (0, "")
    return ran.out


def tree():
    return {str(one): one.is_file() and one.read_bytes() for one in Path().rglob("*")}


def admin_environment():
    said = subprocess.check_output(
        ["sh", "-c", ". prod/admin.env; env"], env={}, text=True
    )
    return dict(line.split("=", 1) for line in said.splitlines())


def config_of(folder, **flags):
    return load_config(Path(folder, "server.toml"), {}, flags)


def test_a_folder_works_wherever_it_is_copied(tmp_path):
    good(f"cluster init -out prod -region east {THREE}")
    for name in "abc":
        shutil.copytree(f"prod/{name}", f"elsewhere/{name}")
    shutil.rmtree("prod")

    for name in "abc":
        good(f"agent -check -config elsewhere/{name}/server.toml")
    config = config_of("elsewhere/b")
    assert config.data_dir == str(tmp_path / "elsewhere/b/data")
    assert (config.http, config.peer, config.rpc) == tuple(
        f"b.example.org:{port}" for port in (5000, 5001, 5002)
    )
    assert config_of("elsewhere/b", data_dir="here").data_dir == "here"


def test_initial_and_added_servers_get_a_backup_dir_and_the_same_public_key(tmp_path):
    key = str(pyrage.x25519.Identity.generate().to_public())

    sealed = good(f"cluster init -out prod -server a=h -backup-public-key {key}")
    good("cluster add-server -dir prod -server b=i")

    for folder in ("prod/a", "prod/b"):
        config = config_of(folder)
        assert config.backup_dir == str(tmp_path / folder / "backups")
        assert config.backup_public_keys == (key,)
    assert ("backup.key" in sealed, list(Path("prod").glob("backup.*"))) == (False, [])


def test_the_key_for_backups_is_made_once_and_stays_with_the_operator():
    said = good("cluster init -out prod -server a=h")
    path = Path("prod/backup.key")
    content, public = path.read_bytes(), Path("prod/backup.pub").read_text().strip()

    assert run("cluster init -out prod -server z=h").code == 1
    for words in (
        "add-server -server b=i",
        "remove-server -server a",
        "nomad-agent -name n",
        "renew",
    ):
        said += good(f"cluster {words} -dir prod")

    assert (path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) == (content, 0o600)
    assert config_of("prod/b").backup_public_keys == (public,)
    assert unseal(seal(b"keys", [public]), path) == b"keys"
    having = [name for name, one in tree().items() if one and b"AGE-SECRET" in one]
    assert having == [str(path)]
    assert ("prod/backup.key" in said, "AGE-SECRET" in said) == (True, False)


@pytest.mark.parametrize("name", ["backup.key", "backup.pub"])
def test_init_keeps_an_existing_backup_key_file_and_warns(name):
    Path(name).write_text("mine")

    ran = run("cluster init -out . -server a=h")

    assert (ran.code, "open no variable" in ran.out) == (0, True)
    assert [one.read_text() for one in Path().glob("backup.*")] == ["mine"]
    assert config_of("a").backup_public_keys is None


def test_add_server_makes_no_backup_key_if_the_folder_has_none():
    good("cluster init -out prod -server a=h")
    for path in Path("prod").rglob("backup.*"):
        path.unlink()

    good("cluster add-server -dir prod -server b=i")

    assert config_of("prod/b").backup_public_keys is None
    assert list(Path("prod").rglob("backup.*")) == []


def new_public_key():
    return str(pyrage.x25519.Identity.generate().to_public())


def edit_settings(old, new):
    path = Path("prod/a/server.toml")
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def set_backup_keys(*keys):
    mark = "# Put further settings"
    edit_settings(mark, f"backup_public_keys = {list(keys)}\n{mark}")


@pytest.mark.parametrize("count", [0, 1])
def test_the_backup_public_keys_setting_overrides_the_key_file(count):
    good(f"cluster init -out prod -server a={LOCAL}")
    keys = tuple(new_public_key() for _ in range(count))

    set_backup_keys(*keys)

    assert config_of("prod/a").backup_public_keys == keys
    assert (run(CHECK).code, run(CHECK).err) == (0, "")


@pytest.mark.slow
def test_backups_can_be_turned_off_and_a_later_server_still_gets_the_key():
    good(f"cluster init -out prod -server a={LOCAL}")

    edit_settings('backup_dir = "backups"\n', "")

    good(CHECK)
    good(f"cluster add-server -dir prod -server b={LOCAL}:5000")
    public = Path("prod/backup.pub").read_text().strip()
    assert config_of("prod/b").backup_public_keys == (public,)


def test_a_server_without_scheduled_backups_reads_the_key_for_saved_snapshots():
    good(f"cluster init -out prod -server a={LOCAL}")

    edit_settings('backup_dir = "backups"\n', "")

    public = Path("prod/backup.pub").read_text().strip()
    assert config_of("prod/a").backup_public_keys == (public,)


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_backup_key_file_may_have_crlf_comments_a_bom_or_utf_16(encoding):
    good(f"cluster init -out prod -server a={LOCAL}")
    keys = (new_public_key(), new_public_key())
    text = f"{keys[0]} \r\n\r\n# Zoë's key\r\n{keys[1]}"

    Path("prod/a/backup.pub").write_bytes(text.encode(encoding))

    good(CHECK)
    assert config_of("prod/a").backup_public_keys == keys


@pytest.mark.sweep
@pytest.mark.parametrize("text", ["", "age1cut", "AGE-SECRET-KEY-1ABC", None])
def test_a_damaged_or_missing_file_of_backup_keys_fails_the_check(text):
    good(f"cluster init -out prod -server a={LOCAL}")
    path = Path("prod/a/backup.pub")
    path.unlink()
    if text is not None:
        path.write_text(text)

    ran = run(CHECK)

    assert ran.code == 1
    assert "add backup_public_keys = []" in ran.err
    assert (str(path) in ran.err) == bool(text)
    assert "KEY-1" not in ran.err


def test_a_damaged_line_in_the_backup_key_file_is_skipped_with_a_warning():
    good(f"cluster init -out prod -server a={LOCAL}")
    key = new_public_key()
    Path("prod/a/backup.pub").write_text(f"age1cut\n{key}\n")

    for words in (CHECK, f"cluster add-server -dir prod -server b={LOCAL}:5000"):
        ran = run(words)
        assert (ran.code, "backup.pub: line 1 is no public key" in ran.err) == (0, True)
    assert config_of("prod/b").backup_public_keys == (key,)


def test_relative_paths_in_a_handwritten_config_stay_relative_to_the_working_dir():
    Path("etc").mkdir()
    Path("etc/server.toml").write_text('data_dir = "data"')

    assert config_of("etc").data_dir == "data"


def test_the_admin_token_and_ca_key_are_private_and_not_in_any_server_folder():
    said = good(f'cluster init -out prod -data-dir /srv/"ä\\ {THREE}')

    good("cluster nomad-agent -dir prod -name n")

    assert stat.S_IMODE(Path("prod/a").stat().st_mode) == 0o700
    environment = admin_environment()
    token = environment["NODESTATE_TOKEN"]
    files = {name: content for name, content in tree().items() if content}
    ca_key = files["prod/nodestate-ca-key.pem"]
    assert [name for name in files if token.encode() in files[name]] == [
        "prod/admin.env"
    ]
    assert sum(ca_key in content for content in files.values()) == 1
    assert token not in said
    for name, content in files.items():
        if b"PRIVATE KEY" in content or token.encode() in content:
            assert stat.S_IMODE(Path(name).stat().st_mode) == 0o600
    config = config_of("prod/a")
    assert config.acl_bootstrap_sha256 == secret_digest(token).hex()
    assert config.data_dir == '/srv/"ä\\'
    assert environment["NOMAD_ADDR"] == "https://10.0.0.1:4646"
    assert environment["NODESTATE_ADDR"].endswith(",https://[fd00::3]:4646")
    assert files["prod/a/server.pem"].endswith(
        Path(environment["NOMAD_CACERT"]).read_bytes()
    )


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("init -server a=h", "Give -out"),
        ("init -out new -server a=h -server b=i", "one, three or five"),
        ("init -out new -server a", "must be NAME=HOST"),
        ("init -out new -server ../a=h", "a name must be"),
        ("init -out new -server admin.env=h", "has this name"),
        ("init -out new -server backup.key=h", "has this name"),
        ("init -out new -server a=0.0.0.0", "cannot dial this address"),
        ("init -out new -server a=10.0.0.256", "not a valid host name"),
        ("init -out new -server a=fd00::1", "in brackets"),
        ("init -out new -server a=https://h", "must be"),
        ("init -out new -server a=h:65534", "the next two"),
        ("init -out new -server a=b.global.peer.nodestate", "not a valid host name"),
        (
            "init -out new -server a=h -additional-dnsname b.peer.nodestate",
            "not a valid host",
        ),
        ("init -out new -server a=h -server b=h:4648 -server c=i", "both have h:4648"),
        ("init -out new -server a=h -server A=i -server c=j", '"A" is taken'),
        ("init -out new -server a=h -server b=i -server c=localhost", "loopback"),
        ("init -out new -server a=h -region a.b", "without dots"),
        ("init -out new -server a=h -data-dir data", "absolute path"),
        ("init -out new -server a=h -backup-public-key age1", "not a public age key"),
        ("init -out new -server a=h -days 0", "must be from 1"),
        ("init -out prod -server z=h", "is there already"),
        ("init -out prod/admin.env -server z=h", "cannot be created"),
        ("add-server -dir prod -server a=i", '"a" is taken'),
        ("add-server -dir prod -server z=h", "both have h:4646"),
        ("add-server -dir new -server z=i", "cannot be read"),
        ("add-server -server z=i", "-dir is needed"),
        ("remove-server -dir prod", "-server are needed"),
        ("remove-server -dir prod -server a", "the last server"),
        ("remove-server -dir prod -server ..", "has no server"),
        ("nomad-agent -dir prod -name a", "is there already"),
        ("nomad-agent -dir prod -name a/b", "a name must be"),
        ("renew -dir prod -days 2000", "The CA has 182"),
    ],
)
def test_bad_input_changes_nothing(words, complaint):
    good("cluster init -out prod -server a=h")
    before = tree()

    ran = run(f"cluster {words}")

    assert ran.code != 0
    assert complaint in ran.err
    assert tree() == before


@pytest.mark.sweep
@pytest.mark.parametrize(
    "words",
    [
        f"init -out new {THREE}",
        f"init -out . {THREE}",
        "add-server -dir prod -server z=i",
        "nomad-agent -dir prod -name n",
        "remove-server -dir prod -server a",
        "renew -dir prod",
    ],
)
def test_a_full_disk_changes_nothing(words, monkeypatch):
    good(f"cluster init -out prod {THREE}")
    before, room = tree(), [1, 2]

    def sync(_):
        if not room:
            raise OSError(errno.ENOSPC, "No space left on device")
        room.pop()

    replace_syncs(monkeypatch, sync)
    ran = run(f"cluster {words}")

    assert (ran.code, "No space left" in ran.err) == (1, True)
    assert tree() == before


def test_a_nomad_agents_config_lists_all_servers_and_has_an_agent_certificate():
    good("cluster init -out prod -region east -server a=10.0.0.1")
    good("cluster add-server -dir prod -server b=10.0.0.2:5000")
    assert config_of("prod/b").region == "east"
    first = Path("prod/a/server.toml")
    first.write_text(f'rpc_advertise = "nat:1"\n{first.read_text()}')

    good("cluster nomad-agent -dir prod -name n1")
    good("cluster nomad-agent -dir prod -name n2 -raw-exec")

    plain, raw = (Path(f"prod/{name}/client.hcl").read_text() for name in ("n1", "n2"))
    assert 'servers = ["nat:1", "10.0.0.2:5002"]' in plain
    assert "verify_server_hostname = true" in plain
    assert ("raw_exec" in plain, "raw_exec" in raw) == (False, True)
    names = subject_of(Path("prod/n1/client.pem").read_bytes()).dns_names
    shown = {"subjectAltName": [("DNS", name) for name in names]}
    assert holder_of(shown, "east") is Holder.AGENT


def test_init_puts_extra_dns_names_in_the_certificate_and_makes_the_ca_last_as_long():
    names = "-additional-dnsname one -additional-dnsname two"
    good(f"cluster init -out prod -server a=h -days 3000 {names}")

    own, ca = (
        Path("prod/a", n).read_bytes() for n in ("server.pem", "nodestate-ca.pem")
    )
    assert {"h", "one", "two"} <= {*subject_of(own).dns_names}
    assert expires_at_s(ca) > time.time() + 2999 * 86_400


@pytest.mark.slow
def test_a_renewal_changes_only_the_dates():
    good("cluster init -out prod -server a=10.0.0.1 -additional-dnsname lb -days 1")
    good("cluster nomad-agent -dir prod -name n -days 1")
    before = tree()

    good("cluster renew -dir prod")

    changed = {name: now for name, now in tree().items() if now != before[name]}
    assert changed.keys() == {"prod/a/server.pem", "prod/n/client.pem"}
    for name, now in changed.items():
        old, new = map(x509.load_pem_x509_certificates, (before[name], now))
        assert (list(new[0].extensions), new[1:]) == (list(old[0].extensions), old[1:])
        assert expires_at_s(now) > time.time() + 364 * 86_400
    good("agent -check -config prod/a/server.toml")


def test_renew_refuses_a_certificate_of_another_ca():
    good("cluster init -out prod -server a=h")
    good("cluster init -out other -server z=h")
    shutil.copytree("other/z", "prod/z")
    before = tree()

    assert "is no certificate of this CA" in run("cluster renew -dir prod").err
    assert tree() == before


def test_the_systemd_unit_for_nodes_keeps_tasks_running_when_the_agent_stops():
    said = good("cluster init -out prod -server a=h")

    unit = Path("prod/nodestate-node.service").read_text()
    assert (" -keep-tasks" in unit, "\nKillMode=process\n" in unit) == (True, True)
    assert "\n  nodestate server install a\n" in said
    assert "docs/" not in said


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_accepts_the_units():
    good("cluster init -out prod -server a=h")
    texts = [one.read_text() for one in Path("prod").rglob("*.service")]
    units = [Path(f"{number}.service") for number in range(len(texts))]
    assert len(units) == 2
    for unit, text in zip(units, texts, strict=True):
        # It wants the program to exist.
        unit.write_text(text.replace("/opt/nodestate/bin/nodestate", "/bin/sh"))

    ran = subprocess.run(
        ["systemd-analyze", "verify", *units],
        capture_output=True,
        text=True,
        check=False,
    )

    assert (ran.returncode, ran.stderr) == (0, "")


def free_ports():
    """Reserve three ports in a row, and return the first."""
    while True:
        (port,) = take_free_ports(1)
        if _claim_port(port + 1) and _claim_port(port + 2):
            return port


@pytest.mark.slow
def test_a_server_warns_of_backups_without_a_key_in_its_log():
    good(f"cluster init -out prod -server a={LOCAL}:{free_ports()}")
    Path("prod/a/backup.pub").unlink()
    words = [
        sys.executable,
        "-m",
        "nodestate",
        "agent",
        "-config",
        "prod/a/server.toml",
    ]

    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as server:
        try:
            line = next(x for x in server.stderr if "backup" in x)
        finally:
            server.kill()

    logged = json.loads(line)
    assert logged["level"] == "warning"
    assert "cannot restore variables" in logged["advice"]


@pytest.mark.slow
def test_a_deleted_first_token_stays_deleted_after_adding_a_server_and_a_restart():
    def start(name):
        words = ["-m", "nodestate", "agent", "-config", f"prod/{name}/server.toml"]
        process = stack.enter_context(subprocess.Popen([sys.executable, *words]))
        stack.callback(process.kill)
        return process

    def until(words, text, environment):
        read = partial(run, words, environment=environment)
        return read_until(read, lambda ran: text in ran.out + ran.err).out

    with ExitStack() as stack:
        good(f"cluster init -out prod -server a=127.0.0.1:{free_ports()}")
        admin, first = admin_environment(), start("a")
        until("acl bootstrap", "admin.env", admin)
        accessor_id = good("acl token self", environment=admin).split()[3]
        made = good("acl token create -type management", environment=admin)
        second = admin | {"NODESTATE_TOKEN": made.split()[7]}

        said = good(f"cluster add-server -dir prod -server b=127.0.0.1:{free_ports()}")
        start("b")
        at_added = admin | {"NODESTATE_ADDR": f"https://{config_of('prod/b').http}"}
        until(said.rpartition("nodestate ")[2], "dded", admin)
        until("acl token self", accessor_id, at_added)

        good(f"acl token delete {accessor_id}", environment=second)
        first.kill()
        first.wait()
        start("a")
        until("acl token self", "management", second)
        assert "ACL token not found" in run("acl token self", environment=admin).err


def test_a_closed_pipe_does_not_undo_a_renewal_that_was_reported():
    good("cluster init -out prod -server a=10.0.0.1 -days 1")
    good("cluster nomad-agent -dir prod -name n -days 1")
    before = tree()

    with pytest.raises(BrokenPipeError):
        run_command(["cluster", "renew", "-dir", "prod"], out=Grep(1))

    assert sum(now != before[name] for name, now in tree().items()) == 2
