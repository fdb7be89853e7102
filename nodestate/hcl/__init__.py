"""HCL as policies and node pools are written in it: text to a syntax tree.

`tree` has the types and is cheap to import. `parser` loads a grammar, so import it where
it is first needed. The package gives no meaning to keys, and reads no file.
"""
