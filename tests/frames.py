"""Makes zstd frames that nodestate never writes, and finds frames among other bytes."""

import re
from compression import zstd
from contextlib import suppress

_MAGIC = re.compile(re.escape(b"\x28\xb5\x2f\xfd"))


def without_size(content):
    """Return a frame that does not state its uncompressed size."""
    options = {zstd.CompressionParameter.content_size_flag: False}
    return zstd.compress(content, options=options)


def unpacked_frames(content, bytes_max=None):
    """Yield what each frame in `content` unpacks to, reading at most `bytes_max` of the frame."""
    for found in _MAGIC.finditer(content):
        with suppress(zstd.ZstdError):
            frame = content[found.start() :][:bytes_max]
            yield zstd.ZstdDecompressor().decompress(frame)
