"""TLS for servers: `certificates` makes certificates, and `contexts` loads them for use.

What a client needs is in `nodestate.client_tls`, which users' programs import, and which loads no
cryptography library.
"""
