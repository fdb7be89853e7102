"""Parses HCL, HashiCorp's configuration language, in versions 1 and 2, and evaluates HCL 2.

The package gives no meaning to keys, and reads no file.

Policies and node pools are written in HCL 1. `parser` parses it into a syntax tree. The types of
that tree are in `tree`, which is cheap to import.

Job files are written in HCL 2. `scanner` and `grammar` parse it into the syntax tree of `syntax`.
`evaluator` turns the tree's expressions into `values`, with the help of `functions` and
`encodings`. `variables` reads the declarations of variables and locals. `task_config` evaluates the
templates in a task's `config`, on the task's node. Every error in HCL 2 is an `HclError` that says
where it is.

The scanner limits the size and nesting of a text, and one `values.Budget` limits all work after
that. The budget is counted in *steps*. Code *pays* for work by spending steps, and *weighs* a value
by spending as many as a walk through the whole value costs.

`parser`, `grammar` and `task_config` load a grammar, so import them where they are first needed.
"""
