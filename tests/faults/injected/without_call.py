"""Runs a command with one system call blocked by seccomp: `python without_call.py NAME ERRNO COMMAND ...`.

This simulates an old kernel or a container with a strict profile. NAME is a key of CALLS.
"""

import ctypes
import os
import struct
import sys

_X86 = os.uname().machine == "x86_64"
CALLS: dict[str, tuple[int, int | None, int, int]] = {
    # name: (syscall number, index of the argument to check or None, mask, value)
    "pidfd_open": (434, None, 0, 0),
    "pidfd_send_signal": (424, None, 0, 0),
    "waitid(P_PIDFD)": (247 if _X86 else 95, 0, 0xFFFFFFFF, 3),
    "memfd_create": (319 if _X86 else 279, None, 0, 0),
    "socketpair(SOCK_SEQPACKET)": (53 if _X86 else 199, 1, 0xF, 5),
    "eventfd": (290 if _X86 else 19, None, 0, 0),
    "prctl(PR_SET_CHILD_SUBREAPER)": (157 if _X86 else 167, 0, 0xFFFFFFFF, 36),
    "set_robust_list": (273 if _X86 else 99, None, 0, 0),
}

PR_SET_NO_NEW_PRIVS, PR_SET_SECCOMP, MODE_FILTER = 38, 22, 2
LOAD, AND, JUMP_IF_EQUAL, RETURN = 0x20, 0x54, 0x15, 0x06
ALLOW, FAIL = 0x7FFF0000, 0x00050000


def program(name: str, number: int) -> bytes:
    """Return a BPF filter that fails the call `name` with errno `number` and allows all others."""
    call, argument, mask, value = CALLS[name]
    steps: list[tuple[int, int, int, int]] = [(LOAD, 0, 0, 0)]
    if argument is None:
        steps += [(JUMP_IF_EQUAL, 0, 1, call)]
    else:
        steps += [(JUMP_IF_EQUAL, 0, 4, call), (LOAD, 0, 0, 16 + 8 * argument), (AND, 0, 0, mask)]
        steps += [(JUMP_IF_EQUAL, 0, 1, value)]
    steps += [(RETURN, 0, 0, FAIL | number), (RETURN, 0, 0, ALLOW)]
    return b"".join(struct.pack("HBBI", *step) for step in steps)


class Filter(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("steps", ctypes.c_char_p))


def main() -> None:
    code = program(sys.argv[1], int(sys.argv[2]))
    libc = ctypes.CDLL(None, use_errno=True)
    wanted = Filter(len(code) // 8, code)
    if libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or libc.prctl(PR_SET_SECCOMP, MODE_FILTER, ctypes.byref(wanted)):
        raise OSError(ctypes.get_errno(), "no seccomp filter")
    os.execvp(sys.argv[3], sys.argv[3:])


if __name__ == "__main__":
    main()
