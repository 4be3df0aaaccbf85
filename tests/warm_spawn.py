"""Gives warm starts (tests/warm.py) to the processes that a rank starts with multiprocessing's method `spawn`.

Each would import torch and the framework again, which takes longer than a whole test. They cannot be forks of the rank,
because they use CUDA. So the rank forks a template of its own before it initialises CUDA.
"""

import json
import os
import signal
import socket
import sys
import traceback
from multiprocessing import spawn, util

from . import warm

BLOCKED = "TESTS_BLOCKED_SIGNALS"
"""The variable with the signal mask that the new process would have inherited."""


def warm_up_spawn():
    """Fork the template. It exits with this process. Spawned processes no longer import the main script."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if not os.fork():
        os._exit(_serve_and_run(theirs))
    theirs.close()
    real_spawn = util.spawnv_passfds
    real_preparation_data = spawn.get_preparation_data

    def spawn_warm(path, arguments, descriptors):
        if "--multiprocessing-fork" not in arguments:  # the resource tracker
            return real_spawn(path, arguments, descriptors)
        return _request(ours, [*map(os.fsdecode, arguments)], [0, 1, 2, *descriptors])

    def preparation_data(name):
        return {key: value for key, value in real_preparation_data(name).items() if not key.startswith("init_main")}

    util.spawnv_passfds = spawn_warm
    spawn.get_preparation_data = preparation_data


def _request(template, command, descriptors):
    descriptors = sorted(set(descriptors))
    env = os.environ | {BLOCKED: json.dumps([*signal.pthread_sigmask(signal.SIG_BLOCK, ())])}
    request = {"command": command, "env": env, "cwd": os.getcwd(), "numbers": descriptors}
    request |= {"own_session": False, "own_group": False, "is_parent": False}
    with open("/proc/thread-self/ns/net") as network:
        return warm._ask(template, request, [*descriptors, network.fileno()])


def _serve_and_run(asked):
    """Serve as the template. In each new process, run the requested command and return its exit code."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # tests signal the whole process group
    _drop_what_exec_drops(kept=asked.fileno())
    try:
        command = warm._serve(asked)
        signal.pthread_sigmask(signal.SIG_SETMASK, json.loads(os.environ.pop(BLOCKED)))
        warm._run(command)
    except SystemExit as ending:
        return ending.code or 0
    except BaseException:  # the process must not return into the rank's code
        traceback.print_exc()
        sys.stderr.flush()
    return 1


def _drop_what_exec_drops(kept):
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals() - {signal.SIGINT}:
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    os.closerange(3, kept)
    os.closerange(kept + 1, os.sysconf("SC_OPEN_MAX"))
