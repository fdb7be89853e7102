"""A Docker registry on the loopback of the box (`box.py`), with one image and one login."""

import gzip
import json
import threading
from base64 import b64encode
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

USER, PASSWORD = "reader", "open-sesame"
_KIND = "application/vnd.docker."
_MANIFEST = f"{_KIND}distribution.manifest.v2+json"


def serve_image(archive):
    """Serve a tar file as an image until the box ends, and return the image's name."""
    blobs = {}

    def stored(kind, content):
        digest = f"sha256:{sha256(content).hexdigest()}"
        blobs[digest] = content
        return {"mediaType": _KIND + kind, "size": len(content), "digest": digest}

    files = {"type": "layers", "diff_ids": [f"sha256:{sha256(archive).hexdigest()}"]}
    config = json.dumps({"os": "linux", "config": {}, "rootfs": files}).encode()
    manifest = {
        "schemaVersion": 2,
        "mediaType": _MANIFEST,
        "config": stored("container.image.v1+json", config),
        "layers": [stored("image.rootfs.diff.tar.gzip", gzip.compress(archive, 1))],
    }
    login = "Basic " + b64encode(f"{USER}:{PASSWORD}".encode()).decode()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            content = blobs.get(self.path.rpartition("/")[2])
            content = content or json.dumps(manifest).encode()
            self.send_response(200 if self.headers["Authorization"] == login else 401)
            self.send_header("WWW-Authenticate", 'Basic realm="box"')
            self.send_header("Content-Type", _MANIFEST)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}/private:1"
