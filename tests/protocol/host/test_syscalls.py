"""The pidfd and memfd calls behave the same with and without Python's own functions."""

import fcntl
import os
import signal
import subprocess

import pytest

from perdure.protocol.host import syscalls
from perdure.protocol.host.children import exit_code, has_ended, start
from perdure.worker_runtime.agent import requirements


def remove_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((os, "pidfd_open"), (os, "memfd_create"), (signal, "pidfd_send_signal")):
        monkeypatch.delattr(module, name, raising=False)


@pytest.fixture(params=["python", "ctypes", "emulated"])
def either_way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "ctypes":
        remove_functions(monkeypatch)
    if request.param == "emulated":
        monkeypatch.setattr(syscalls, "has_pidfds", lambda: False)


@pytest.mark.usefixtures("either_way")
def test_a_process_is_signalled_and_reaped_through_its_pidfd() -> None:
    pidfd = syscalls.pidfd_open(start(["sleep", "60"]))
    try:
        assert not has_ended(pidfd)
        assert exit_code(pidfd) is None
        syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
        assert has_ended(pidfd, 30)
        assert exit_code(pidfd) == -signal.SIGKILL
        assert not os.get_inheritable(pidfd)
        with pytest.raises(ProcessLookupError):
            syscalls.pidfd_send_signal(pidfd, 0)
        with pytest.raises(ChildProcessError):
            exit_code(pidfd)
    finally:
        os.close(pidfd)
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_open(2**31 - 1)  # above the kernel's limit for pids


@pytest.mark.usefixtures("either_way")
def test_a_memfd_has_its_name_and_can_be_sealed() -> None:
    with open(syscalls.memfd_create("plain"), "rb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == "/memfd:plain (deleted)"
        assert not os.get_inheritable(file.fileno())
    with open(syscalls.memfd_create("sealed", syscalls.MFD_ALLOW_SEALING), "rb") as file:
        fcntl.fcntl(file, syscalls.F_ADD_SEALS, syscalls.F_SEAL_GROW)
        with pytest.raises(PermissionError):
            os.ftruncate(file.fileno(), 1)


def test_the_constants_equal_those_of_python() -> None:
    ours = {name: value for name, value in vars(syscalls).items() if name.startswith(("P_", "MFD_", "F_"))}
    theirs = vars(os) | vars(fcntl)
    assert ours == {name: theirs.get(name, value) for name, value in ours.items()}


def test_an_unknown_architecture_is_blamed_on_python_not_the_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    remove_functions(monkeypatch)
    monkeypatch.setattr(syscalls, "_NUMBERS", {})
    monkeypatch.setattr(requirements, "NEEDED", {"memfd_create": requirements.NEEDED["memfd_create"]})
    assert "was built without memfd_create; use a Python that" in requirements.missing()


@pytest.mark.usefixtures("either_way")
def test_a_pidfd_shows_the_exit_of_a_process_that_is_no_child() -> None:
    with subprocess.Popen(["sh", "-c", "sleep 60 & echo $!; wait"], stdout=subprocess.PIPE) as parent:
        pidfd = syscalls.pidfd_open(int(parent.stdout.readline()))
        try:
            assert not has_ended(pidfd, 0.1)
            syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
            assert has_ended(pidfd, 30)
        finally:
            os.close(pidfd)
