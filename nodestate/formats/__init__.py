"""The forms in which users give us text and keys.

`texts` decodes users' files, standard input and request bodies. `secret` parses cluster keys, and
wraps secrets so that they are never printed. `sealing` encrypts for an operator's public key.
"""
