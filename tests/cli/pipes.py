"""A fake standard output whose reader exits early, which breaks the pipe."""

import io


class Grep(io.StringIO):
    """An output that breaks like a pipe to `grep -m COUNT WORD`, or without a word to `head`.

    A write raises `BrokenPipeError` once `count` whole lines contain `word`.
    """

    def __init__(self, count, word=""):
        super().__init__()
        self._count = count
        self._word = word

    def write(self, text):
        *lines, _ = self.getvalue().split("\n")
        if sum(self._word in line for line in lines) >= self._count:
            raise BrokenPipeError
        return super().write(text)
