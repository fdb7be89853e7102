"""Writes the certificate that a real Traefik needs to follow changes promptly on a busy machine."""

import yaml

from tests.authorities import make_authority, server_pair, write_pair


def write_default_certificate(directory, name):
    """Write a default certificate, and return the path of a file for Traefik's provider `file`.

    Without a default certificate, Traefik generates one before it applies each change of its
    routes, even if it serves no HTTPS. Under load, that can outlast a job's `shutdown_delay`.
    """
    certificate, key = write_pair(directory, name, server_pair(make_authority()))
    store = {"defaultCertificate": {"certFile": certificate, "keyFile": key}}
    path = directory / f"{name}-tls.yml"
    path.write_text(yaml.safe_dump({"tls": {"stores": {"default": store}}}))
    return str(path)
