"""Tests where artifacts are downloaded to, and which are refused, with the
test's own web server.
"""

import asyncio
import bz2
import errno
import gzip
import hashlib
import lzma
import os
import random
import ssl
import stat
import tarfile
import threading
import zipfile
import zlib
from base64 import b64encode
from compression import zstd
from contextlib import suppress
from functools import partial

import pytest
from aiohttp.http_exceptions import TransferEncodingError

from nodestate.agents.host import artifacts, tree, unpacking
from nodestate.agents.host.artifacts import Artifacts
from nodestate.agents.host.folders import LocalFolders
from nodestate.agents.host.launch import plan_launch
from nodestate.agents.host.unpacking import ArtifactError
from nodestate.client_tls import shared_context
from tests.agents.assigned import assigned
from tests.agents.downloads import MODIFIED_S, serving, tar_of, zip_of
from tests.agents.hosts import NODE, script
from tests.agents.mounting import need_memory
from tests.agents.test_host import host, idle
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.frames import without_size
from tests.waiting import soon

__all__ = ["host", "idle"]

ABLE = NODE | {"Attributes": {"nodestate.features": "artifacts"}}
TWO = ("a", b"1"), ("d/b", b"2")
TAR = tar_of(*TWO)
NOISE = random.Random(1).randbytes(200_000)
LONG_TAR = tar_of(*((f"f{at}", NOISE[at : at + 512]) for at in range(0, 99_000, 512)))


@pytest.fixture
def web():
    with serving() as server:
        yield server


class Allocation:
    def __init__(self, path, web):
        self.path, self.web, self.user = path, web, ""

    async def fetch_all(self, *blocks):
        task = script("", Artifacts=blocks, Env={"WORD": "hush"}, User=self.user)
        task["Services"] = [{"Name": "web", "Provider": "nomad"}]
        assignment = assigned(group={"Tasks": [task]})
        (task,) = assignment.group.tasks
        launch = plan_launch(assignment, task, ABLE, self.path)
        await LocalFolders(self.path.parent).make(launch, None)
        await Artifacts(assignment, task, ABLE, launch).fetch()

    async def fetch(self, name, page, **fields):
        self.web.pages[f"/{name.partition('?')[0]}"] = page
        block = {"GetterSource": f"{self.web.url}/{name}", **fields}
        await self.fetch_all(block)
        return self.files()

    async def refusal(self, name, page, **fields):
        with pytest.raises(ArtifactError) as raised:
            await self.fetch(name, page, **fields)
        return str(raised.value)

    def files(self):
        """Return every file of the test, also outside the allocation."""
        return {
            os.path.relpath(one, self.path / "web"): one.read_bytes()
            for one in self.path.parent.rglob("*")
            if one.is_file()
            and not one.is_symlink()
            and one.parent.name != ".artifacts"
        }


@pytest.fixture
def alloc(tmp_path, web):
    return Allocation(tmp_path / "allocation", web)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "fields", "path"),
    [
        ("x/f.txt", {}, "local/f.txt"),
        ("a%20b", {}, "local/a b"),
        ("f?filename=g", {}, "local/g"),
        ("f.zip?archive=false", {}, "local/f.zip"),
        ("f", {"GetterMode": "file"}, "local/f"),
        ("f", {"GetterMode": "file", "RelativeDest": "new/g"}, "new/g"),
        ("f", {"RelativeDest": "local/${meta.rack}"}, "local/r1/f"),
        ("f", {"RelativeDest": "${NOMAD_SECRETS_DIR}"}, "secrets/f"),
        ("f", {"RelativeDest": "${NOMAD_ALLOC_DIR}/data"}, "../alloc/data/f"),
        ("f", {"RelativeDest": "../alloc"}, "../alloc/f"),
        ("f", {"RelativeDest": "/opt/x"}, "opt/x/f"),
    ],
)
async def test_a_file_goes_where_nomad_puts_it(alloc, name, fields, path):
    assert await alloc.fetch(name, b"hi", **fields) == {path: b"hi"}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "packed"),
    [
        ("f.zip", zip_of(*TWO)),
        ("f.tar", TAR),
        ("f.tgz", gzip.compress(TAR)),
        ("f.tar.bz2", bz2.compress(TAR)),
        ("f.txz", lzma.compress(TAR)),
        ("f.tar.zst", zstd.compress(TAR[:700]) + zstd.compress(TAR[700:])),
        ("padded.tar.zst", zstd.compress(TAR[:3072]) + bytes(5000)),
        ("f?archive=tar.gz", gzip.compress(TAR)),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
async def test_an_archive_is_unpacked(alloc, name, packed):
    assert await alloc.fetch(name, packed) == {"local/a": b"1", "local/d/b": b"2"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "packed"),
    [("f.gz", gzip.compress(b"1")), ("f.zip", zip_of(TWO[0]))],
    ids=["gz", "zip"],
)
async def test_file_mode_unpacks_a_single_file_to_its_destination(alloc, name, packed):
    fields = {"GetterMode": "file", "RelativeDest": "local/one"}

    assert await alloc.fetch(name, packed, **fields) == {"local/one": b"1"}


async def test_file_mode_refuses_an_archive_with_several_files(alloc):
    assert "a single file" in await alloc.refusal("f.tar", TAR, GetterMode="file")


async def test_unpacking_keeps_modes_and_mtimes_but_drops_setuid(alloc):
    await alloc.fetch("f.tar", tar_of(("run", b"x", {"mode": 0o6772})))

    status = (alloc.path / "web/local/run").stat()
    assert (stat.S_IMODE(status.st_mode), status.st_mtime) == (0o772, MODIFIED_S)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
async def test_files_belong_to_the_tasks_user(alloc):
    alloc.user = "nobody"

    await alloc.fetch("f.tar", TAR)

    assert {one.owner() for one in (alloc.path / "web/local").rglob("*")} == {"nobody"}


async def test_options_headers_and_credentials_reach_the_server(alloc, web):
    web.pages["/r1/f"] = b"hi"
    digest = hashlib.sha256(b"hi").hexdigest()
    block = {
        "GetterSource": f"http://me:a%40${{WORD}}@{web.host}/${{meta.rack}}/f?z=1&k=0",
        "GetterOptions": {"checksum": f"sha256:{digest}", "k": "${WORD} &"},
        "GetterHeaders": {"X-Key": "${WORD}"},
    }

    await alloc.fetch_all(block)

    ((path, headers),) = web.requests
    assert (path, headers["X-Key"]) == ("/r1/f?k=hush+%26&z=1", "hush")
    assert headers["Authorization"] == f"Basic {b64encode(b'me:a@hush').decode()}"


@pytest.mark.slow
@pytest.mark.parametrize(("name", "login"), [("127.0.0.1", "s"), ("localhost", None)])
async def test_a_redirect_keeps_the_headers_only_on_the_same_host(alloc, name, login):
    with serving() as other:
        other.pages["/g"] = b"hi"
        url = f"http://{name}:{other.server_port}/g?s=a%2Fb"
        files = await alloc.fetch(
            "f",
            lambda asked: asked.answer(302, Location=url),
            GetterHeaders={"authorization": "s", "Cookie": "s", "PRIVATE-TOKEN": "s"},
        )

    ((path, headers),) = other.requests
    assert (files, path) == ({"local/f": b"hi"}, "/g?s=a%2Fb")
    assert [headers[x] for x in ("Authorization", "Cookie", "PRIVATE-TOKEN")] == [
        login
    ] * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "destination", "entry", "downloads"),
    [
        ("f", "secrets", "a", 2),
        ("f.tar", "secrets/d", "a", 2),
        ("f.tar", ".", "secrets/a", 2),
        ("f.tar", ".", "a", 1),
    ],
)
async def test_a_reboot_downloads_again_only_artifacts_that_were_in_memory(
    alloc, name, destination, entry, downloads
):
    fetch = partial(alloc.fetch, name, tar_of((entry, b"1")), RelativeDest=destination)
    before = await fetch()
    need_memory(alloc.path / "web/secrets")
    await LocalFolders(alloc.path.parent).close(alloc.path.name)

    assert await fetch() == await fetch() == before
    assert len(alloc.web.requests) == downloads


async def test_a_redirect_may_name_a_path_without_quoting_it(alloc, web):
    web.pages["/a%20%C3%A9%2F"] = b"hi"
    place = "/a é%2F".encode().decode("latin-1")

    files = await alloc.fetch("f", lambda asked: asked.answer(302, Location=place))

    assert files == {"local/f": b"hi"}


@pytest.mark.slow
async def test_https_needs_a_certificate_that_the_machine_trusts(
    tmp_path, tmp_path_factory, monkeypatch
):
    keys, authority = tmp_path_factory.mktemp("keys"), make_authority()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*write_pair(keys, "web", server_pair(authority)))
    with serving(context) as web:
        alloc = Allocation(tmp_path / "allocation", web)

        assert "certificate not accepted" in await alloc.refusal("f", b"hi")
        monkeypatch.setenv("SSL_CERT_FILE", str(write_authority(keys, authority)))
        monkeypatch.setattr(artifacts, "shared_context", shared_context.__wrapped__)
        assert await alloc.fetch("f", b"hi") == {"local/f": b"hi"}


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["md5", "sha1", "sha256", "sha512"])
async def test_a_download_is_kept_only_if_its_checksum_matches(alloc, kind):
    name = f"f?checksum={hashlib.new(kind, b'hi').hexdigest()}"

    assert "Checksums did not match" in await alloc.refusal(name, b"ho")
    assert not alloc.files()
    assert await alloc.fetch(name, b"hi")


def cut_off(asked):
    asked.answer(200, b"hi", Content_Length=3)


def coded(body):
    """Answer without a length, so that only gzip tells where the body ends."""
    return lambda x: x.answer(200, body, Content_Length=None, Content_Encoding="gzip")


@pytest.mark.slow
async def test_a_gzip_response_is_decoded_unless_the_job_sets_accept_encoding_gzip(
    alloc,
):
    plain = bytes(1 << 20)
    body = gzip.compress(plain) + gzip.compress(b"!")
    asking = {"GetterHeaders": {"Accept-Encoding": "gzip"}}

    assert await alloc.fetch("f", coded(body)) == {"local/f": plain + b"!"}
    assert await alloc.fetch("f", coded(body), **asking) == {"local/f": body}


REFUSED = {
    "is cut off": ("f", coded(gzip.compress(NOISE)[:-9000]), {}),
    "is not HTTP": ("f", coded(b"hush"), {}),
    "bad response code: 404": ("f", None, {}),
    "cut off": ("f", cut_off, {}),
    "not HTTP": ("f", lambda asked: asked.wfile.write(b"hush\r\n\r\n"), {}),
    "REDIRECTS_MAX": ("f", lambda asked: asked.answer(302, Location="/f?hush"), {}),
    "no HTTP URL": ("f", lambda asked: asked.answer(302, Location="x:hush"), {}),
    "invalid checksum": ("f?checksum=md5:hush", b"", {}),
    "a header": ("f", b"", {"GetterHeaders": {"A": "hush\r\nB: 1"}}),
    "escapes": ("f", b"", {"RelativeDest": "../../out"}),
    "escapes alloc": ("f", b"", {"RelativeDest": "../other"}),
    "contains '..'": ("f?filename=../../../out", b"", {}),
    "contains '..': '../../../out'": ("f.tar", tar_of(("../../../out", b"")), {}),
    "contains '..': 'd/": ("f.zip", zip_of(("d/../../../../out", b"")), {}),
    "the logs": ("f.tar", tar_of(("logs/x", b"")), {"RelativeDest": "../alloc"}),
    "Is a directory": ("f", b"", {"GetterMode": "file", "RelativeDest": "local"}),
    "file is a directory": ("f", b"", {"GetterMode": "file", "RelativeDest": "."}),
    'needs mode = "file"': ("f.gz", gzip.compress(b""), {}),
    "empty archive": ("f.zip", zip_of(), {}),
    "not deflated": ("f.zip", zip_of(*TWO, method=zipfile.ZIP_BZIP2), {}),
    "not a whole zip": ("f.zip", b"<html>", {}),
    "not a whole tar.gz": ("f.tgz", b"<html>", {}),
    "DEPTH_MAX": ("f.tar", tar_of(("d/" * 100 + "f", b"")), {}),
}


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("reason", REFUSED)
async def test_a_failed_download_is_reported_without_credentials_and_leaves_no_file(
    alloc, reason
):
    name, page, fields = REFUSED[reason]
    alloc.web.url = f"http://hush:hush@{alloc.web.host}"

    text = await alloc.refusal(name, page, GetterOptions={"key": "hush"}, **fields)

    assert reason in text
    assert "hush" not in text
    assert not alloc.files()


@pytest.mark.parametrize("source", ["http://me:hu/sh@", "http://[hush@", "${WORD}@"])
async def test_the_error_for_a_malformed_source_does_not_quote_the_source(
    alloc, web, source
):
    with pytest.raises(ArtifactError) as raised:
        await alloc.fetch_all({"GetterSource": f"{source}{web.host}/f"})

    assert "hu" not in str(raised.value)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "packed"),
    [
        ("f.tar", TAR[:1100]),
        ("f.tar", TAR[:1024] + b"x" * 512 + TAR[1536:]),
        ("f.tgz", gzip.compress(LONG_TAR)[:-9000]),
        ("f.tzst", zstd.compress(LONG_TAR)[:-9000]),
        ("f.txz", lzma.compress(LONG_TAR, preset=0)[:-9000]),
    ],
    ids=["cut header", "bad header", "gz", "zst", "xz"],
)
async def test_a_truncated_archive_is_refused(alloc, name, packed):
    assert "not a whole" in await alloc.refusal(name, packed)


async def test_a_zstd_checksum_behind_the_end_of_a_tar_archive_is_checked(alloc):
    options = {zstd.CompressionParameter.checksum_flag: True}
    packed = zstd.compress(TAR + bytes(20_000), options=options)

    assert "not a whole" in await alloc.refusal("f.tzst", packed[:-4] + bytes(4))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("module", "limit", "name", "page"),
    [
        (artifacts, "DOWNLOAD_BYTES_MAX", "f", b"x" * 101),
        (
            artifacts,
            "DOWNLOAD_BYTES_MAX",
            "f",
            lambda asked: asked.answer(
                200, gzip.compress(b"x" * 101), Content_Encoding="gzip"
            ),
        ),
        (
            unpacking,
            "UNPACKED_BYTES_MAX",
            "f.zip",
            zip_of(*[("a", b"x" * 60), ("b", b"x" * 60)]),
        ),
        (unpacking, "FILES_MAX", "f.tar", LONG_TAR),
        (unpacking, "HEADER_BYTES_MAX", "f.tar", TAR),
        (unpacking, "HEADER_BYTES_MAX", "f.zip", zip_of(("n" * 200, b""))),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
async def test_a_download_over_a_limit_fails_with_the_limits_name(
    alloc, monkeypatch, module, limit, name, page
):
    monkeypatch.setattr(module, limit, 100)

    assert f"({limit})" in await alloc.refusal(name, page)


@pytest.mark.slow
async def test_the_tar_header_limit_counts_all_headers_but_no_file_content(
    alloc, monkeypatch
):
    monkeypatch.setattr(unpacking, "HEADER_BYTES_MAX", 50_000)

    assert "(HEADER_BYTES_MAX)" in await alloc.refusal("f.tar", LONG_TAR)
    assert (await alloc.fetch("g.tar", tar_of(("g", NOISE))))["local/g"] == NOISE


def stalled(asked):
    """Send a part, and wait until the agent hangs up."""
    with suppress(ConnectionError):  # it may hang up before it has read the part
        cut_off(asked)
        asked.rfile.read()
    asked.server.requests.append("closed")


async def test_a_download_has_a_deadline(alloc, monkeypatch):
    monkeypatch.setattr(artifacts, "ARTIFACT_S_MAX", 0.05)

    assert "(ARTIFACT_S_MAX)" in await alloc.refusal("f", stalled)
    assert not alloc.files()


async def test_a_bad_chunk_ends_the_download(alloc, monkeypatch):
    def page(asked):
        asked.answer(
            200, b"2\r\nhi\r\n", Content_Length=None, Transfer_Encoding="chunked"
        )
        is_read.wait(30)
        asked.wfile.write(b"hush\r\n")
        asked.rfile.read()

    is_read = threading.Event()
    monkeypatch.setattr(artifacts, "ARTIFACT_S_MAX", 30)
    refusal = asyncio.create_task(alloc.refusal("f", page))
    await soon(lambda: b"hi" in alloc.files().values())
    is_read.set()

    assert "is not HTTP" in await refusal


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "paths"), [("f", ["f"]), ("f.tar", ["a", "d", "d/b"])]
)
async def test_an_artifact_is_on_disk_before_it_counts_as_fetched(
    alloc, monkeypatch, name, paths
):
    def sync(descriptor):
        assert threading.current_thread() is not threading.main_thread()
        assert not (alloc.path / ".artifacts").exists()
        synced.add(state_of(descriptor))

    def state_of(path):
        status = os.stat(path)  # noqa: PTH116  of a descriptor too
        return status.st_ino, status.st_size, status.st_mode, status.st_mtime_ns

    synced = set()
    monkeypatch.setattr(unpacking, "sync_all", sync)
    monkeypatch.setattr(tree, "sync_all", sync)

    await alloc.fetch(name, TAR, RelativeDest="local/new")

    new = alloc.path / "web/local/new"
    for path in (new.parent.parent, new.parent, new, *(new / one for one in paths)):
        assert state_of(path) in synced, path


def xz_with_window(power):
    """Change the header of the first block; really packing so would take gigabytes."""
    packed = bytearray(lzma.compress(TAR, preset=0))
    packed[16] = (power - 12) * 2
    packed[20:24] = zlib.crc32(packed[12:20]).to_bytes(4, "little")
    return bytes(packed)


def zst_with_window(power):
    packed = bytearray(without_size(TAR))
    packed[5] = (power - 10) << 3
    return bytes(packed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "pack"), [("f.txz", xz_with_window), ("f.tzst", zst_with_window)]
)
async def test_an_archive_with_too_large_a_compression_window_is_refused(
    alloc, name, pack
):
    assert "(WINDOW_BYTES_MAX)" in await alloc.refusal(name, pack(28))
    assert len(await alloc.fetch(name, pack(27))) == 2


@pytest.mark.slow
async def test_an_xz_file_may_have_several_streams_and_padding(alloc):
    packed = (
        lzma.compress(NOISE * 2, preset=0)
        + bytes(8)
        + lzma.compress(b"!", preset=0)
        + bytes(4)
    )

    files = await alloc.fetch("f.xz", packed, GetterMode="file", RelativeDest="f")

    assert files == {"f": NOISE * 2 + b"!"}


async def test_a_cancelled_fetch_waits_for_the_end_of_its_unpacking(alloc, monkeypatch):
    copy, steps = unpacking._copy, []

    def slow_copy(content, file, size, stop):
        steps.append("begun")
        stop.wait(30)
        try:
            return copy(content, file, size, stop)
        finally:
            steps.append("ended")

    monkeypatch.setattr(unpacking, "_copy", slow_copy)
    fetching = asyncio.create_task(alloc.fetch("f.tar", TAR))
    await soon(lambda: steps)

    fetching.cancel()
    await asyncio.wait([fetching])

    assert (steps, alloc.files()) == (["begun", "ended"], {})


@pytest.mark.parametrize("name", ["f", "f.tar"])
async def test_a_full_disk_fails_the_download_with_the_reason(alloc, monkeypatch, name):
    def fill(*_, **__):
        raise OSError(errno.ENOSPC, "full")

    await alloc.fetch_all()
    monkeypatch.setattr(os, "rename", fill)

    assert "No space left on device" in await alloc.refusal(name, TAR)
    assert not alloc.files()


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        # aiohttp's parser in Python raises this for a bad chunk, and it is no `ClientError`.
        (TransferEncodingError("hush"), "is not HTTP"),
        (MemoryError("hush"), "MemoryError"),
    ],
)
async def test_any_error_fails_the_download_and_not_the_agent(
    alloc, monkeypatch, error, reason
):
    async def fail(*_):
        raise error

    monkeypatch.setattr(artifacts, "_download", fail)

    text = await alloc.refusal("f", b"")

    assert reason in text
    assert "hush" not in text


async def test_the_links_of_an_archive_become_plain_files(alloc, tmp_path):
    (tmp_path / "out").write_bytes(b"mine")
    links = [
        (name, b"", {"type": kind, "linkname": str(tmp_path / "out")})
        for name, kind in (("soft", tarfile.SYMTYPE), ("hard", tarfile.LNKTYPE))
    ]

    files = await alloc.fetch("f.tar", tar_of(*links, ("soft", b"1"), ("/abs", b"2")))

    assert files == {
        "../../out": b"mine",
        "local/soft": b"1",
        "local/hard": b"",
        "local/abs": b"2",
    }


async def test_an_artifact_is_not_written_through_a_link_that_a_task_made(
    alloc, tmp_path
):
    await alloc.fetch_all()
    (tmp_path / "out").write_bytes(b"mine")
    local = alloc.path / "web/local"
    (local / "d").symlink_to(tmp_path)
    (local / "a").symlink_to(tmp_path / "out")
    (local / "f").hardlink_to(tmp_path / "out")

    assert "'d' is a symbolic link" in await alloc.refusal("f.tar", TAR)
    assert await alloc.fetch("f", b"2") == {
        "../../out": b"mine",
        "local/a": b"1",
        "local/f": b"2",
    }


# In a running agent


def with_artifacts(text, web, *names):
    return script(text, Artifacts=[{"GetterSource": f"{web.url}/{n}"} for n in names])


@pytest.mark.slow
async def test_a_restart_fetches_nothing_again(host, web):
    web.pages["/f"] = b"hi\n"
    host.add("batch", with_artifacts("cat local/f; exit 1", web, "f"))

    await host.becomes("failed")

    assert host.text("alloc/logs/web.stdout.0") == "hi\nhi\n"
    assert host.events().count("Downloading Artifacts") == len(web.requests) == 1


@pytest.mark.slow
@pytest.mark.parametrize("command", ["false", "local/false", "${NOMAD_TASK_DIR}/false"])
async def test_a_downloaded_file_can_be_the_tasks_command(host, web, command):
    web.pages["/false"] = b"#!/bin/sh\necho $1\n"
    config = {"command": command, "args": ["hi"]}
    host.add("batch", with_artifacts("", web, "false") | {"Config": config})

    await soon(lambda: host.stored.client_status in ("complete", "failed"))

    assert host.text("alloc/logs/web.stdout.0") == "hi\n"


@pytest.mark.slow
async def test_each_task_gets_its_own_copy_of_one_artifact(host, web):
    web.pages["/f"] = b"hi"
    task = with_artifacts("cat local/f", web, "f")
    host.add("batch", task | {"Name": "first", "Lifecycle": {"Hook": "prestart"}}, task)

    await soon(lambda: host.stored.client_status in ("complete", "failed"))

    assert host.text("alloc/logs/web.stdout.0") == "hi"


@pytest.mark.slow
async def test_a_failed_download_is_tried_again_by_the_restart_policy(host, web):
    web.pages["/f"] = b"hi"
    host.add("batch", with_artifacts("", web, "f", "none"))

    await host.becomes("failed")

    tried = ["Downloading Artifacts", "Failed Artifact Download"]
    assert host.events()[2:] == [*tried, "Restarting", *tried, "Not Restarting"]
    assert [path for path, _ in web.requests] == ["/f", "/none", "/none"]


@pytest.mark.slow
async def test_a_stop_cancels_a_download(host, web):
    web.pages["/f"] = stalled
    host.add("service", with_artifacts("", web, "f"))
    await soon(lambda: web.requests)

    host.stop()

    await host.becomes("complete")
    await soon(lambda: "closed" in web.requests)
    assert host.events()[2:] == ["Downloading Artifacts", "Killed"]
    assert not list((host.files / "web/local").iterdir())
