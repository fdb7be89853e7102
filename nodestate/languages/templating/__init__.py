"""Renders the templates of tasks: Go's text/template, with consul-template's functions.

`parse` reads a template, and `render` evaluates it against the variables and services that the
caller has fetched so far. The caller fetches what the rendering lists as missing and renders again,
until nothing is missing. Nothing here reads a clock, a file or a socket.

`tokens` and `syntax` make the tree, which `rendering` walks. `values` has Go's types and their
rules, and `printing` and `json_text` turn values into text. `functions`, `patterns` and `sprig`
have the functions that a template can call, and `objects` has the fields and methods of variables
and services. `answers` renders a server's answer for the command line's `-t`.

As in Go, an *action* is what stands between `{{` and `}}`, and the *dot* is the current value. To
*pay* for work is to subtract its estimated cost, in *steps*, from the rendering's `Budget`.

Invariants:

- The results are those of Nomad 1.6.3's agent, which was built with Go 1.21.
- All work and all memory is paid for from one `Budget` (`limits`), before it is used.
- Whatever the text and the records, the only exception is `TemplateError`. It names a line, a
  cause, types and names from the template, and never a value: any value may be a secret.
"""

from nodestate.languages.templating.limits import TemplateError
from nodestate.languages.templating.records import (
    Dependency,
    Rendering,
    Service,
    ServiceName,
    Silence,
    SilenceRule,
    Variable,
    VariableMetadata,
)
from nodestate.languages.templating.rendering import FUNCTIONS, render
from nodestate.languages.templating.syntax import Template, parse

__all__ = [
    "FUNCTIONS",
    "Dependency",
    "Rendering",
    "Service",
    "ServiceName",
    "Silence",
    "SilenceRule",
    "Template",
    "TemplateError",
    "Variable",
    "VariableMetadata",
    "parse",
    "render",
]
