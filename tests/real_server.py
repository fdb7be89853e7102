"""Runs a real server in a process of its own, and asks it over HTTP, as users do.

Nothing here looks inside a server. It is started with a configuration file, found by the log line
that says where it listens, and stopped with a signal.
"""

import http.client
import json
import os
import signal
import socket
import time
from contextlib import closing, contextmanager
from dataclasses import dataclass

from nodestate.local.processes import ServerFiles, ServerProcess

START_S = 30.0
POLL_S = 0.02
ANSWER_S = 30.0


@dataclass(frozen=True)
class Answer:
    """An HTTP response, with header names in lower case and the body as it was sent."""

    status: int
    headers: dict[str, str]
    body: bytes
    elapsed_s: float

    @property
    def text(self):
        return self.body.decode()

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def index(self):
        return int(self.headers["x-nomad-index"])


class HttpClient:
    """An HTTP client that sends a request as given to one address, each on a new connection."""

    def __init__(self, address):
        self.address = address
        host, _, port = address.rpartition(":")
        self._endpoint = (host, int(port))

    def ask(self, method, path, body=None, headers=None):
        """Send one request; a body that is not text or bytes is sent as JSON."""
        connection = http.client.HTTPConnection(*self._endpoint, timeout=ANSWER_S)
        with closing(connection):
            started = time.monotonic()
            connection.putrequest(method, path, skip_accept_encoding=True)
            for name, value in (headers or {}).items():
                connection.putheader(name, value)
            payload = encode_body(body)
            if payload is not None:
                connection.putheader("Content-Length", str(len(payload)))
            connection.endheaders(payload)
            response = connection.getresponse()
            content = response.read()
            return Answer(
                status=response.status,
                headers={name.lower(): value for name, value in response.getheaders()},
                body=content,
                elapsed_s=time.monotonic() - started,
            )

    def get(self, path, headers=None):
        return self.ask("GET", path, headers=headers)

    def put(self, path, body=None):
        return self.ask("PUT", path, body)

    def post(self, path, body=None):
        return self.ask("POST", path, body)

    def wait_for_reader(self, thread):
        """Wait until the server holds, or has answered, the blocking query that `thread` sent."""
        for _ in attempts(ANSWER_S):
            metrics = self.get("/v1/metrics?format=prometheus").text
            if "\nnodestate_api_waiters 0" not in metrics or not thread.is_alive():
                return
        raise AssertionError(f"no blocking query after {ANSWER_S} s")

    def exchange_bytes(self, sent, *, quiet_s=5.0):
        """Send raw bytes; return the reply until the connection ends or is quiet for `quiet_s`."""
        with socket.create_connection(self._endpoint, timeout=quiet_s) as connection:
            received = bytearray()
            try:
                connection.sendall(sent)
                while piece := connection.recv(1 << 16):
                    received += piece
            except ConnectionError, TimeoutError:
                # The server may close the connection midway; what it sent until then still counts.
                pass
            return bytes(received)


def encode_body(body):
    """Return the bytes of a body: text as it stands, everything else as JSON."""
    if body is None or isinstance(body, bytes):
        return body
    return (body if isinstance(body, str) else json.dumps(body)).encode()


class ServerEndedError(AssertionError):
    def __init__(self, log):
        super().__init__(f"the server ended:\n{log}")
        self.log = log


class RealServer(HttpClient):
    """A server process, and a client of it. `settings` go into its configuration file."""

    def __init__(self, directory, **settings):
        directory.mkdir(parents=True, exist_ok=True)
        files = ServerFiles(
            name="server1",
            http="",
            peer="",
            config_path=directory / "server.toml",
            data_dir=directory / "data",
            log_path=directory / "server.log",
            directory=directory,
        )
        files.config_path.write_text(
            write_config({"data_dir": str(files.data_dir), **DEFAULTS, **settings})
        )
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("NODESTATE_", "NOMAD_"))
        }
        files.log_path.unlink(missing_ok=True)
        self._process = ServerProcess(files, environment)
        self._process.start()
        try:
            super().__init__(self._wait_for_address())
        except BaseException:
            self.stop()
            raise

    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        self.stop()

    def stop(self):
        """End the process and return its exit code."""
        return self._process.stop()

    def kill(self):
        """End the process as a power cut does: it gets to finish nothing."""
        self._process.kill()

    def reload(self):
        """Send SIGHUP, on which the server reads its keys and certificates again."""
        os.kill(self._process.pid, signal.SIGHUP)

    def log(self):
        """Return what the process wrote."""
        return self._process.log_text()

    def is_running(self):
        return self._process.is_running

    def wait_until_serving(self):
        """Return once there is a leader."""
        for _ in attempts(START_S):
            if self.get("/v1/status/leader").body not in (b"", b'""'):
                return self
        raise AssertionError(f"no leader after {START_S} s:\n{self.log()}")

    def _wait_for_address(self):
        for _ in attempts(START_S):
            for line in self.log().splitlines():
                if '"server started"' in line:
                    return str(json.loads(line)["http_address"])
            if not self._process.is_running:
                raise ServerEndedError(self.log())
        raise AssertionError(f"not started after {START_S} s:\n{self.log()}")


DEFAULTS = {
    "name": "server1",
    "http": "127.0.0.1:0",
    "peer": "127.0.0.1:0",
    "log_format": "json",
    "heartbeat_grace_s": 3600,
    # Small segments, so that creating the journal takes no time.
    "segment_bytes": 1 << 20,
}


@contextmanager
def running_server(directory, **settings):
    """Run a server while the `with` block lasts; the block begins once there is a leader."""
    with RealServer(directory, **settings) as server:
        yield server.wait_until_serving()


def write_config(settings):
    """Return the settings as TOML. Scalars, lists and quoting are JSON's, which is valid TOML."""
    lines = [
        f"{name} = {_toml(value)}"
        for name, value in settings.items()
        if not _is_table_list(value)
    ]
    for name, value in settings.items():
        if _is_table_list(value):
            for table in value:
                lines += [
                    f"[[{name}]]",
                    *(f"{k} = {_toml(v)}" for k, v in table.items()),
                ]
    return "\n".join(lines) + "\n"


def _is_table_list(value):
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict)


def _toml(value):
    if isinstance(value, dict):
        pairs = ", ".join(f"{json.dumps(k)} = {_toml(v)}" for k, v in value.items())
        return f"{{ {pairs} }}"
    return json.dumps(value)


def attempts(limit_s):
    """Yield again and again until `limit_s` seconds have passed, with a short pause between."""
    end = time.monotonic() + limit_s
    while time.monotonic() < end:
        yield
        time.sleep(POLL_S)
