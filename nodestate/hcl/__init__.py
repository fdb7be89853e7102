"""HCL, in its two versions. The package gives no meaning to keys, and reads no file.

HCL 1 is what policies and node pools are written in. `tree` has its types and is cheap to
import; `parser` makes that tree.

HCL 2 is what job files are written in. `scanner` and `grammar` make the tree of `syntax`.
`evaluator` turns its expressions into `values`, with `functions` and their `encodings`;
`variables` reads the declarations. Every fault is an `HclError` with a place. The size and
nesting of a text are bounded by the scanner, and all work after it by one `values.Budget`.
`task_config` evaluates the templates of a task's `config` on its node.

`parser`, `grammar` and `task_config` load a grammar, so import them where they are first needed.
"""
