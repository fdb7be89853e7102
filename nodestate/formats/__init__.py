"""The forms in which text, keys and compressed bytes reach us.

`texts` decodes users' files, standard input and request bodies. `secret` parses cluster keys, and
wraps secrets so that they are never printed. `sealing` encrypts for an operator's public key.
`compressed` has the zstd frames of the log, of snapshots and of the history.
"""
