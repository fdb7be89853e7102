"""Tests that a pipe may replace a file that is read once, and is otherwise refused
with the reason.
"""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodestate.client import Client
from nodestate.client_tls import client_context
from nodestate.config.settings import ServerConfig
from nodestate.errors import ConfigError
from nodestate.local.keeper import Keeper
from nodestate.storage.snapshot_format import SnapshotMeta
from nodestate.tls.contexts import PeerTls
from tests.authorities import make_authority, peer_settings
from tests.build import new_state
from tests.cli.conftest import NO_SERVER, run_command
from tests.fsm.saving import pieces_of
from tests.server.api.restoring import file_of

CAUSE = "a pipe can be read only once"


@pytest.fixture
def piped(tmp_path, monkeypatch):
    """Return a function that does what the shell does for `<(…)`."""
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:

        def pipe_with(content):
            reading, writing = os.pipe()
            stack.callback(os.close, reading)
            os.write(writing, content)
            os.close(writing)
            return f"/dev/fd/{reading}"

        yield pipe_with


@pytest.fixture
def snapshot():
    meta = SnapshotMeta(index=7, term=1, configuration=b"", configuration_index=0)
    return file_of(pieces_of(new_state()), meta)


@pytest.mark.parametrize("kind", ["substituted", "fifo"])
@pytest.mark.parametrize(
    "line",
    [
        "snapshot restore {}",
        "snapshot restore -identity backup.key {}",
        "hand-back {} copy.snap",
    ],
)
def test_restore_and_hand_back_refuse_a_pipe_as_the_snapshot(
    piped, snapshot, line, kind
):
    os.mkfifo("fifo")  # without a writer: to open it would hang
    name = piped(snapshot) if kind == "substituted" else kind

    ran = run_command(["operator", *line.format(name).split()], typed=snapshot)

    assert ran.code == 1
    assert ran.err.startswith(f"Error reading {name}: {CAUSE}")
    assert not Path("copy.snap").exists()


@pytest.mark.parametrize(
    "line",
    [
        "operator import -check {}",
        "operator hand-back -latest {} old.snap copy.snap",
        "up -from {}",
    ],
)
def test_an_import_says_why_it_takes_no_pipe(piped, snapshot, line):
    by_name = run_command(line.format(piped(snapshot)).split())

    assert (by_name.code, "not a regular file" in by_name.err) == (1, True)


async def test_the_client_refuses_to_restore_from_a_pipe(piped, snapshot):
    async with Client(NO_SERVER) as client:
        with pytest.raises(OSError, match=CAUSE):
            await client.operator.restore_snapshot(Path(piped(snapshot)))


@pytest.mark.parametrize("verb", ["inspect", "verify", "state"])
def test_a_snapshot_that_is_read_once_may_be_a_pipe(piped, snapshot, verb):
    assert run_command(["operator", "snapshot", verb, piped(snapshot)]).code == 0


def test_up_refuses_a_pipe_as_its_nodes_config_file(piped, monkeypatch):
    monkeypatch.setattr(Keeper, "run", lambda _: None)

    ran = run_command(["up", "-node", "--", "-config", piped(b'name = "a"')])

    assert (ran.code, CAUSE in ran.err) == (1, True)


@pytest.mark.parametrize("setting", ["peer_tls_cert", "peer_tls_key", "peer_tls_ca"])
def test_a_server_does_not_call_a_piped_certificate_damaged(piped, tmp_path, setting):
    authority = make_authority()
    pair = authority.issue_to_peer("server1", "global")
    settings = peer_settings(tmp_path, pair, authority)
    settings[setting] = piped(Path(settings[setting]).read_bytes())

    with pytest.raises(ConfigError, match=CAUSE):
        PeerTls(ServerConfig(**settings))


@pytest.mark.parametrize("name", ["ca_cert", "client_cert", "client_key"])
def test_a_second_client_does_not_call_a_piped_certificate_damaged(
    piped, tmp_path, name
):
    authority = make_authority()
    pair = authority.issue_to_peer("server1", "global")
    settings = peer_settings(tmp_path, pair, authority)
    files = {
        "ca_cert": settings["peer_tls_ca"],
        "client_cert": settings["peer_tls_cert"],
        "client_key": settings["peer_tls_key"],
    }
    files[name] = piped(Path(files[name]).read_bytes())

    client_context(**files)

    with pytest.raises(ConfigError, match=CAUSE):
        client_context(**files)


def test_up_accepts_a_regular_file_as_its_nodes_config_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Keeper, "run", lambda _: None)
    Path("node.toml").write_text('name = "a"')

    assert CAUSE not in run_command(["up", "-node", "--", "-config", "node.toml"]).err


@pytest.mark.parametrize("is_pipe", [False, True])
def test_an_empty_file_or_a_pipe_with_garbage_is_not_called_a_consumed_pipe(
    piped, tmp_path, is_pipe
):
    authority = make_authority()
    pair = authority.issue_to_peer("server1", "global")
    settings = peer_settings(tmp_path, pair, authority)
    Path("empty").touch()
    settings["peer_tls_ca"] = piped(b"no certificate") if is_pipe else "empty"

    with pytest.raises(ConfigError) as raised:
        PeerTls(ServerConfig(**settings))

    assert CAUSE not in str(raised.value)
