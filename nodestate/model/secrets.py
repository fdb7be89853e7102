"""Hides the secrets in commands, events and records. A field's type alone marks it as secret."""

from typing import Annotated, Any, Final

from msgspec.structs import FieldInfo

from nodestate.formats.secret import Secret
from nodestate.model.fields import Rewriter, fields_of, records_in, types_in

SecretBytes = Annotated[bytes, Secret]
"""Bytes that are hidden like a `Secret`: a secret's digest, or data that may contain secrets."""

REDACTED: Final = "(redacted)"


def _is_secret(field: FieldInfo) -> bool:
    return any(one is Secret for one in types_in(field.type))


def holds_secrets(annotation: Any) -> bool:
    """Say whether a value of this type is a secret, or may have one at any depth."""
    inner = (field.type for kind in records_in(annotation) for field in fields_of(kind))
    return any(one is Secret for each in (annotation, *inner) for one in types_in(each))


def _emptied(field: FieldInfo, value: Any) -> Any:
    if type(None) in types_in(field.type):
        return None
    return Secret("") if isinstance(value, Secret) else type(value)()


without_secrets: Final = Rewriter(_is_secret, _emptied)
"""Empties every field that holds secrets; the result still decodes as its type."""
redacted: Final = Rewriter(_is_secret, lambda _, value: value and REDACTED)
"""Replaces every secret with `REDACTED`; the result is only for display."""
