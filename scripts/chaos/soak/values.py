"""Record values that contain their number and a checksum."""

import zlib


def value_of(number, size):
    head = b"%d " % number
    body = head + (head * (size // len(head) + 1))[:size]
    return body + b" %08x" % zlib.crc32(body)


def number_of(value):
    """Returns a value's number, or None if the value is corrupt."""
    if value is None or value[-9:] != b" %08x" % zlib.crc32(value[:-9]):
        return None
    return int(value.split(b" ", 1)[0])
