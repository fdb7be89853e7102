"""Tests how the flags of `node agent` become the checks that the agent runs on its machine."""

from types import SimpleNamespace

import pytest

from nodestate.cli.flags import Flags
from nodestate.cli.node.check_flags import CHECK_FLAGS, read_checks
from nodestate.cli.node.flag_file import FLAG_FILE
from tests.cli.test_joining import typed


def checks_of(path, *words, **environment):
    args = Flags("node agent", [FLAG_FILE, *CHECK_FLAGS]).parse(words)
    args.data_dir = str(path)
    return read_checks(SimpleNamespace(args=args, environment=environment))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("-check a/b=hunter2", "takes NAME=COMMAND"),
        ("-check hunter2", "takes NAME=COMMAND"),
        ("-check-interval gpu=1s", "there are: disk, inodes, memory, read-only"),
        ("-check memroy=off", 'no check is called "memroy"'),
        ("-check-interval disk=1ms", "100ms or more"),
        ("-check-timeout disk=soon", "NAME=DURATION"),
        ("-check-count disk=0", "from 1 to 1000"),
        ("-disk-free-min 101%", "an integer or a percentage"),
        ("-inodes-free-min=-1", "an integer or a percentage"),
        ("-memory-pressure-max nan", "from 0 to 100"),
        (" ".join(f"-check c{n}=true" for n in range(17)), "at most 20"),
    ],
)
async def test_a_bad_flag_is_refused_and_leaves_no_directory(tmp_path, flags, said):
    line = f"node agent -data-dir {tmp_path}/node -address http://127.0.0.1:0 {flags}"

    ran = await typed(line)

    assert (ran.code, said in ran.err, "hunter2" in ran.err) == (1, True, False)
    assert not (tmp_path / "node").exists()


@pytest.mark.slow
async def test_a_check_command_inherits_the_ssl_cert_variables(tmp_path):
    flag = '-check=cas=test "$SSL_CERT_FILE $SSL_CERT_DIR" = "a b"'
    checks = checks_of(tmp_path, flag, SSL_CERT_FILE="a", SSL_CERT_DIR="b")

    assert (await checks["cas"].run()).healthy


def test_checks_come_from_the_file_and_from_flags(tmp_path):
    (tmp_path / "node.toml").write_text(
        'check = { gpu = "true", memory = "off" }\n'
        'check_interval = { gpu = "1m", disk = "2s" }\n'
        'check_timeout = { gpu = "3s" }\n'
    )

    checks = checks_of(tmp_path, f"-config={tmp_path}/node.toml", "-check-count=gpu=5")

    assert sorted(checks) == ["disk", "gpu", "inodes", "read-only"]
    gpu = checks["gpu"]
    assert (gpu.interval_s, gpu.timeout_s, gpu.flip_count) == (60, 3, 5)
    assert checks["disk"].interval_s == 2


@pytest.mark.parametrize(
    ("text", "healthy"), [("0", True), ("100%", False), ("999999999999", False)]
)
async def test_disk_free_min_takes_bytes_or_a_percentage(tmp_path, text, healthy):
    (tmp_path / "some").write_text("bytes")
    checks = checks_of(tmp_path, "-disk-free-min", text)

    assert (await checks["disk"].run()).healthy is healthy


@pytest.mark.slow
async def test_a_check_command_does_not_inherit_the_agents_token(tmp_path):
    flag = "-check=env=echo $TZ $NODESTATE_TOKEN; exit 2"
    checks = checks_of(tmp_path, flag, TZ="UTC", NODESTATE_TOKEN="secret")

    assert await checks["env"].run() == (False, "UTC")
