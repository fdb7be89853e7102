"""An output whose reader leaves."""

import io


class Grep(io.StringIO):
    """As `| grep -m COUNT WORD`; without a word, as `| head -n COUNT`."""

    def __init__(self, count, word=""):
        super().__init__()
        self._count = count
        self._word = word

    def write(self, text):
        *lines, _ = self.getvalue().split("\n")
        if sum(self._word in line for line in lines) >= self._count:
            raise BrokenPipeError
        return super().write(text)
