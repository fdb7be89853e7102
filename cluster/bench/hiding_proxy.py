"""Runs nginx as a proxy that hides from the server that a caller has hung up.

A request stays open at the server when its caller leaves. As in the manual's configuration, each
request has a new connection to the server. All callers have the proxy's address, so the server
takes them for one client. Unlike the manual's configuration, this one also hides the hang-ups of
writes and filtered lists, to measure the worst case.
"""

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from nodestate.local.ending import ClusterError
from nodestate.local.processes import ServerFiles, ServerProcess, take_free_ports

NGINX: Final = Path(__file__).parents[2] / ".data/nginx/usr/sbin/nginx"
START_S_MAX: Final = 30.0
POLL_S: Final = 0.05
CONFIGURATION: Final = """
daemon off;
pid nginx.pid;
error_log stderr crit;
worker_processes 2;
events {{ worker_connections 16384; }}
http {{
    access_log off;
    client_body_temp_path nginx;
    proxy_temp_path nginx;
    fastcgi_temp_path nginx;
    uwsgi_temp_path nginx;
    scgi_temp_path nginx;
    keepalive_requests 1000000;
    server {{
        listen 127.0.0.1:{port} reuseport backlog=4096;
        location / {{
            proxy_http_version 1.1;
            proxy_ignore_client_abort on;
            proxy_pass {url};
        }}
    }}
}}
"""


@contextmanager
def hiding_proxy(server: ServerFiles) -> Iterator[str]:
    """Run the proxy in front of one server during the block, and yield the proxy's address."""
    if not NGINX.exists():
        raise ClusterError("this step needs nginx, which .ci/programs fetches")
    (port,) = take_free_ports(1)
    folder = server.directory
    path = folder / "nginx.conf"
    path.write_text(CONFIGURATION.format(port=port, url=server.url), "utf-8")
    proxy = ServerProcess(replace(server, name="nginx", log_path=folder / "nginx.log"))
    proxy.start(command=[str(NGINX), "-e", "stderr", f"-p{folder}", f"-c{path}"])
    try:
        deadline_s = time.monotonic() + START_S_MAX
        while not _is_listening(port):
            if not proxy.is_running or time.monotonic() > deadline_s:
                raise ClusterError(f"nginx did not start: {proxy.log_tail()}")
            time.sleep(POLL_S)
        yield f"127.0.0.1:{port}"
    finally:
        proxy.stop()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
