#!/usr/bin/env python3
"""without-io-uring.py COMMAND...: runs a command under a seccomp filter that refuses the three io_uring calls.

The calls fail with EPERM, as under the default profile of Docker. Child processes inherit the filter.
"""
import ctypes
import errno
import os
import struct
import sys

# io_uring_setup, io_uring_enter and io_uring_register have these numbers on x86-64 and on AArch64.
FIRST_CALL, LAST_CALL = 425, 427
LOAD_WORD, JUMP_IF_AT_LEAST, JUMP_IF_ABOVE, RETURN = 0x20, 0x35, 0x25, 0x06
FAIL_WITH, ALLOW = 0x0005_0000, 0x7FFF_0000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2

if len(sys.argv) < 2 or sys.argv[1] in ("-h", "--help"):
    sys.exit(__doc__)
# Each instruction has an operation, the instructions to skip if true and if false, and an operand.
instructions = [
    (LOAD_WORD, 0, 0, 0),
    (JUMP_IF_AT_LEAST, 0, 2, FIRST_CALL),
    (JUMP_IF_ABOVE, 1, 0, LAST_CALL),
    (RETURN, 0, 0, FAIL_WITH | errno.EPERM),
    (RETURN, 0, 0, ALLOW),
]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in instructions))
program = ctypes.create_string_buffer(struct.pack("HP", len(instructions), ctypes.addressof(code)))
prctl = ctypes.CDLL(None, use_errno=True).prctl
prctl.argtypes = [ctypes.c_int] + [ctypes.c_ulong] * 4
if prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or prctl(
    PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(program), 0, 0
):
    sys.exit(f"cannot install a seccomp filter: {os.strerror(ctypes.get_errno())}")
os.execvp(sys.argv[1], sys.argv[1:])
