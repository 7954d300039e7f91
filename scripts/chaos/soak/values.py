"""Values that say their number, and whether they are whole."""

import zlib


def value_of(number, size):
    head = b"%d " % number
    body = head + (head * (size // len(head) + 1))[:size]
    return body + b" %08x" % zlib.crc32(body)


def number_of(value):
    """The inverse; None if the value is damaged."""
    if value is None or value[-9:] != b" %08x" % zlib.crc32(value[:-9]):
        return None
    return int(value.split(b" ", 1)[0])
