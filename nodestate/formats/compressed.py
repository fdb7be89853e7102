"""Writes and reads single zstd frames that state their uncompressed size.

Log entries, snapshots and the history hold such frames. A frame may come from a peer or from an
uploaded file, so its size is checked before anything is decompressed.
"""

from collections.abc import Callable
from compression import zstd
from functools import partial


def frame_compressor(
    level: int, *, has_checksum: bool = False
) -> Callable[[bytes], bytes]:
    """Return a function that compresses bytes into one frame; any thread may call it."""
    options: dict[int, int] = {
        zstd.CompressionParameter.compression_level: level,
        zstd.CompressionParameter.checksum_flag: has_checksum,
    }
    # A frame states its size only if one call both begins and ends the frame.
    compress = zstd.ZstdCompressor(options=options).compress
    return partial(compress, mode=zstd.ZstdCompressor.FLUSH_FRAME)


def stated_size(frame: bytes) -> int:
    """Return the uncompressed size that a frame states; `ValueError` if it states none."""
    try:
        size = zstd.get_frame_info(frame).decompressed_size
    except zstd.ZstdError as error:
        raise ValueError("no zstd frame") from error
    if size is None:
        raise ValueError("a frame of unknown size")
    return size


def decompress_frame(frame: bytes, bytes_max: int) -> bytes:
    """Return a frame's content; `ValueError` if it is damaged, or larger than `bytes_max`."""
    size = stated_size(frame)
    if size > bytes_max:
        raise ValueError(f"a frame of excessive size, which unfolds to {size} bytes")
    # `zstd.decompress` would go on to any further frames, whose sizes were not checked. Here they
    # are ignored. The spare byte lets the decompressor go on to the end of this frame.
    decompressor = zstd.ZstdDecompressor()
    try:
        content = decompressor.decompress(frame, size + 1)
    except zstd.ZstdError as error:
        raise ValueError(str(error)) from error
    if not decompressor.eof or len(content) != size:
        raise ValueError(f"a frame that does not end after its {size} bytes")
    return content
