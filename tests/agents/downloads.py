"""Builds tar and zip archives, and serves downloads from a web server on loopback."""

import io
import tarfile
import threading
import zipfile
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

MODIFIED_S = 1_500_000_000


def tar_of(*members, compression=""):
    """Return a tar archive; a member is `(name, content)` or `(name, content, header_fields)`."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode=f"w:{compression}") as archive:
        for name, content, *fields in members:
            header = tarfile.TarInfo(name)
            header.size, header.mtime = len(content), MODIFIED_S
            for field, value in dict(*fields).items():
                setattr(header, field, value)
            archive.addfile(header, io.BytesIO(content))
    return packed.getvalue()


def zip_of(*members, method=zipfile.ZIP_DEFLATED):
    """Return a zip archive; a member is `(name, content)` or `(name, content, mode)`."""
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, content, *mode in members:
            header = zipfile.ZipInfo(name)
            header.external_attr = (mode[0] if mode else 0o100644) << 16
            archive.writestr(header, content, method)
    return packed.getvalue()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append((self.path, self.headers))
        page = self.server.pages.get(self.path.partition("?")[0])
        with suppress(ConnectionError):
            if callable(page):
                page(self)
            else:
                self.answer(404 if page is None else 200, page or b"")

    def answer(self, status, body=b"", **headers):
        self.send_response(status)
        for name, text in ({"Content_Length": len(body)} | headers).items():
            if text is not None:
                self.send_header(name.replace("_", "-"), text)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def serving(context=None):
    """Run a web server on loopback, with TLS if an SSL `context` is given, and yield it.

    The server's `pages` maps a path to a body, or to a function that answers the request. Its
    `requests` lists the path and headers of each request so far.
    """
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        server.pages, server.requests = {}, []
        server.host = f"127.0.0.1:{server.server_port}"
        server.url = f"{'https' if context else 'http'}://{server.host}"
        thread = threading.Thread(target=server.serve_forever, args=(0.002,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
