from compression import zstd

import pytest

from nodestate.formats.compressed import decompress_frame, frame_compressor, stated_size
from tests.frames import without_size

TEXT = b"a node, a job, " * 40
FRAME = frame_compressor(1, has_checksum=True)(TEXT)


def stating(size):
    """Return a frame of `TEXT` whose header states another size, from 256 bytes on."""
    return FRAME[:5] + (size - 256).to_bytes(2, "little") + FRAME[7:]


@pytest.mark.parametrize("has_checksum", [False, True])
def test_each_frame_of_a_compressor_states_its_size_and_stands_alone(has_checksum):
    compress = frame_compressor(1, has_checksum=has_checksum)

    for content in (TEXT, b"", bytes(1 << 17), TEXT * 1000):
        frame = compress(content)

        assert stated_size(frame) == len(content)
        assert decompress_frame(frame, len(content)) == content


def test_a_frame_over_the_limit_is_refused():
    with pytest.raises(ValueError, match="unfolds to 600 bytes"):
        decompress_frame(FRAME, len(TEXT) - 1)


def test_a_second_frame_is_not_decompressed():
    assert decompress_frame(FRAME + zstd.compress(bytes(10_000)), 1000) == TEXT


def test_a_frame_that_is_cut_off_anywhere_is_refused():
    for end in range(len(FRAME)):
        with pytest.raises(ValueError, match="frame"):
            decompress_frame(FRAME[:end], 1000)


@pytest.mark.parametrize(
    ("frame", "complaint"),
    [
        (b"not a frame at all", "no zstd frame"),
        (without_size(TEXT), "unknown size"),
        (FRAME[:-4] + bytes(4), "checksum"),
        (stating(len(TEXT) - 1), "decompress"),
        (stating(len(TEXT) + 1), "decompress"),
    ],
    ids=["foreign", "no size", "checksum", "longer", "shorter"],
)
def test_a_damaged_frame_is_refused(frame, complaint):
    assert stating(len(TEXT)) == FRAME

    with pytest.raises(ValueError, match=complaint):
        decompress_frame(frame, 1000)
