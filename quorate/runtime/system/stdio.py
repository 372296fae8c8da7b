"""Standard streams and text input: reopening closed streams, async reads of stdin, decoding and line splitting.

Every `quorate` command imports this module at startup, so it imports trio only where needed.
"""

from __future__ import annotations

import codecs
import os
import sys
from collections.abc import Iterator
from typing import Any, BinaryIO, Final


def open_missing_streams() -> None:
    """Open /dev/null for each standard stream that was closed when this process started, as with `2>&-`.

    Otherwise the next file opened would reuse the stream's descriptor, and receive output meant for the stream.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            descriptor = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(descriptor, True)
            setattr(sys, name, os.fdopen(descriptor, mode, encoding="utf-8"))


CHUNK_BYTES: Final = 256 * 1024


class StandardInput:
    """Reads standard input in a worker thread, so that the trio event loop is not blocked."""

    def __init__(self, stream: BinaryIO) -> None:
        import trio

        # Use the unbuffered stream: its reads return whatever is available, and a thread still blocked in one holds no
        # lock that the interpreter needs at exit.
        self._stream: Any = getattr(stream, "raw", stream)
        self._limiter = trio.CapacityLimiter(1)

    async def read(self) -> bytes:
        """Wait for input and return the available bytes, or b"" at end of file.

        Cancellation abandons the blocked read, so do not call this again afterwards.
        """
        import trio

        data: bytes = await trio.to_thread.run_sync(
            self._stream.read, CHUNK_BYTES, limiter=self._limiter, abandon_on_cancel=True
        )
        return data


_BYTE_ORDER_MARKS: Final = (
    # The UTF-32 little-endian BOM starts with the UTF-16 one, so it must come first.
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

_UTF16_DETECTION_BYTES: Final = 4
"""A line needs more than this many bytes before it can be recognised as UTF-16 without a byte order mark."""


def encoding_of(start: bytes) -> str:
    """Return the encoding that the byte order mark at the start of the data indicates, or UTF-8 if there is none."""
    return next((encoding for mark, encoding in _BYTE_ORDER_MARKS if start.startswith(mark)), "utf-8")


def decode_text(data: bytes) -> str:
    """Decode a whole file according to its byte order mark, or as UTF-8. Raises ValueError, naming the invalid line."""
    encoding = encoding_of(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"line {line} is not {encoding.upper().removesuffix('-SIG')}: save the file as UTF-8"
        ) from None
    if "\0" in text:
        raise ValueError("it contains NUL bytes, and may be UTF-16 without a byte order mark: save the file as UTF-8")
    return text


class LineSplitter:
    """Splits a byte stream into lines incrementally, removing LF and CRLF line endings.

    If the stream starts with a byte order mark, the lines are transcoded to UTF-8. Otherwise the bytes are unchanged.
    """

    def __init__(self, line_bytes_max: int) -> None:
        """Create a splitter for lines of up to `line_bytes_max` bytes.

        A longer line is truncated to one byte over that limit, so the caller can still tell that it was too long.
        """
        self._line_bytes_max = line_bytes_max
        self._rest = b""
        """The incomplete line received so far."""
        self._is_begun = False
        self._decoder: codecs.IncrementalDecoder | None = None

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Add `data` to the input, and yield the lines that are now complete.

        Raises ValueError if the input cannot be decoded, or is UTF-16 without a byte order mark.
        """
        if not self._is_begun:
            data, self._rest = self._rest + data, b""
            if b"\n" not in data and len(data) <= self._line_bytes_max:
                self._rest = data  # encoding detection needs a whole line
                return
            self._begin(data)
        yield from self._split(data)

    def end(self) -> Iterator[bytes]:
        """At the end of the input, yield any last line that has no line ending. Raises ValueError for invalid text."""
        if not self._is_begun:
            data, self._rest = self._rest, b""
            self._begin(data)
            yield from self._split(data)
        if self._decoder is not None:
            self._decoder.decode(b"", final=True)
        if self._rest:
            yield self._rest.rstrip(b"\r")

    def _begin(self, data: bytes) -> None:
        self._is_begun = True
        encoding = encoding_of(data)
        if encoding != "utf-8":
            self._decoder = codecs.getincrementaldecoder(encoding)()
        elif _is_utf16_without_bom(data.partition(b"\n")[0] + b"\n" * (b"\n" in data)):
            raise ValueError("it is UTF-16 without a byte order mark: save the file as UTF-8")

    def _split(self, data: bytes) -> Iterator[bytes]:
        if self._decoder is None:
            yield from self._lines(data)
            return
        for piece in data.splitlines(keepends=True):  # so that lines before an invalid one are still yielded
            yield from self._lines(self._decoder.decode(piece).encode())

    def _lines(self, data: bytes) -> Iterator[bytes]:
        *lines, rest = data.split(b"\n")
        if lines:
            lines[0] = self._rest + lines[0]
            self._rest = b""
        if len(self._rest) <= self._line_bytes_max:
            self._rest = (self._rest + rest)[: self._line_bytes_max + 1]
        for line in lines:
            yield line.rstrip(b"\r")[: self._line_bytes_max + 1]


def _is_utf16_without_bom(line: bytes) -> bool:
    """Return whether a line looks like ASCII text in UTF-16 without a byte order mark: every other byte is zero."""
    halves = line[::2], line[1::2]
    return len(line) > _UTF16_DETECTION_BYTES and any(
        not any(zeros) and all(letters) for zeros, letters in (halves, halves[::-1])
    )
