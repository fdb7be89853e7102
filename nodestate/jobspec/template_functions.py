"""Finds the functions that a job's templates call, as far as the job itself shows them.

A template that comes from a `source` file, or that cannot be parsed, is checked only on the node.
"""

import re
from functools import lru_cache
from typing import Final

from nodestate.jobspec.blocks import JobBlocks, Template
from nodestate.languages.templating import TemplateError, parse

PARSED_CHARACTERS_MAX: Final = 64 << 10
"""The maximum number of characters that are parsed over all templates of one job: parsing blocks
the event loop."""
JOBS_KEPT_MAX: Final = 64
FIRST_FUNCTIONS: Final = frozenset({
    "add", "and", "base64Decode", "base64Encode", "base64URLDecode", "base64URLEncode",
    "byTag", "contains", "containsAll", "containsAny", "containsNone", "containsNotAll",
    "divide", "env", "envOrDefault", "eq", "executeTemplate", "explodeMap", "ge", "gt",
    "html", "in", "indent", "index", "join", "js", "le", "len", "loop", "lt", "maximum",
    "md5sum", "minimum", "modulo", "multiply", "mustEnv", "ne", "nomadService",
    "nomadServices", "nomadVar", "nomadVarExists", "nomadVarList", "nomadVarListSafe",
    "not", "or", "parseBool", "parseFloat", "parseInt", "parseJSON", "parseUint",
    "print", "printf", "println", "regexMatch", "regexReplaceAll", "replaceAll",
    "scratch", "sha256Hex", "slice", "split", "splitToMap", "sprig_add", "sprig_b64enc",
    "sprig_coalesce", "sprig_contains", "sprig_default", "sprig_empty",
    "sprig_hasPrefix", "sprig_hasSuffix", "sprig_indent", "sprig_int", "sprig_join",
    "sprig_list", "sprig_lower", "sprig_mul", "sprig_nindent", "sprig_quote",
    "sprig_repeat", "sprig_replace", "sprig_sha256sum", "sprig_squote", "sprig_sub",
    "sprig_ternary", "sprig_toJson", "sprig_toPrettyJson", "sprig_toString",
    "sprig_trim", "sprig_trimPrefix", "sprig_trimSuffix", "sprig_upper", "subtract",
    "toJSON", "toJSONPretty", "toLower", "toTitle", "toUnescapedJSON",
    "toUnescapedJSONPretty", "toUpper", "trim", "trimPrefix", "trimSpace", "trimSuffix",
    "urlquery",
})  # fmt: skip
"""The functions that every agent has, and so does not list. Never add to this set: any other
function is a feature, which an agent has to list."""

_READS: Final = ("nomadVar", "nomadService")
_CATALOG_READ: Final = r"[-\s\w$,:=(]{0,64}?(?<![\w$])(services?)\b"
"""Matches a call of `service` or `services`, when appended to a template's left delimiter. A search
for the bare word would also match many templates that need no such feature."""
_Text = tuple[str, str, str]


def functions_called(view: JobBlocks, block: Template) -> frozenset[str]:
    found = _functions_in(view).get(_text_of(block))
    return found if isinstance(found, frozenset) else frozenset()


def syntax_fault(view: JobBlocks, block: Template) -> str:
    """Return why a template cannot be parsed; `""` if it can, or was not looked at."""
    found = _functions_in(view).get(_text_of(block))
    return found if isinstance(found, str) else ""


def _text_of(block: Template) -> _Text:
    return block.embedded_tmpl, block.left_delim or "{{", block.right_delim or "}}"


@lru_cache(maxsize=JOBS_KEPT_MAX)
def _functions_in(view: JobBlocks) -> dict[_Text, frozenset[str] | str]:
    """Return, for each template of a job, the functions that it calls or its syntax error.

    The shortest templates are parsed first. Those beyond `PARSED_CHARACTERS_MAX` are not parsed,
    and only searched for the functions that read variables and services.
    """
    texts = {
        _text_of(block)
        for group in view.job.task_groups
        for task in group.tasks
        for block in view.of(group, task).templates
    }
    found: dict[_Text, frozenset[str] | str] = {}
    room = PARSED_CHARACTERS_MAX
    for key in sorted(texts, key=lambda one: (len(one[0]), one)):
        text, left, right = key
        if left not in text:
            continue
        room -= len(text)
        if room < 0:
            called = re.findall(re.escape(left) + _CATALOG_READ, text)
            found[key] = frozenset(called + [name for name in _READS if name in text])
        else:
            try:
                found[key] = parse(text, left=left, right=right).functions
            except TemplateError as error:
                found[key] = str(error)
    return found
