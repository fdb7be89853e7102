"""TLS of a server: making certificates (`certificates`), and using them (`contexts`).

What a client needs is in `nodestate.client_tls`, which programs import, and which loads no
cryptography library.
"""
