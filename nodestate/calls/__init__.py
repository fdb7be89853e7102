"""What a request needs, whichever protocol brought it: `api` (HTTP) and `rpc` share this.

A protocol subclasses `caller.Caller`, and gets from here: permissions (`permissions`,
`authorization`), fresh and blocking reads (`waiting`), proposals (`Caller.propose`), lenient
decoding with size limits (`decoding`), one table of errors (`problems`) and the audit log.
`agents` is what the agents of nodes ask for, in either protocol.

The package knows ports only, and no protocol. Errors carry HTTP's status numbers, since
Nomad's RPC has none of its own.
"""
