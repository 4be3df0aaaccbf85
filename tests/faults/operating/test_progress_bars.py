"""A log line never continues the unfinished line of a progress bar, and the ranks' output is shown in time."""

import os
import select
import signal
import termios
from contextlib import ExitStack

import pytest

from ...suites import in_release
from ..harness import SCRIPT

SOURCE = """
from perdure.worker_runtime.shared.stderr import print_line

descriptor = int(os.environ["BAR_FD"])
if os.environ["PERDURE_ROUND"] == "0":
    print("columns", os.isatty(2) and os.get_terminal_size(2).columns)
    wait_flag("begin")
    print_line("no bar yet")
    os.write(descriptor, b"\\r 10%|#")
    wait_flag("log")
    print_line("from the runtime")
    print_line("and again")
    wait_flag("redraw")
    os.write(descriptor, b"\\r 20%|##")
    wait_flag("fail")
    os._exit(1)
wait_flag("draw")
os.write(descriptor, b"\\r 30%|###")
wait_flag("release")
"""


@pytest.mark.cold
@pytest.mark.parametrize(("terminal", "descriptor"), [(False, 2), in_release(False, 1), in_release(True, 2), (True, 1)])
def test_runtime_controller_and_agent_start_a_new_line_after_a_progress_bar(launch, monkeypatch, terminal, descriptor):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    with ExitStack() as stack:
        prefix, received = [], bytearray()
        if terminal:
            ours, theirs = os.openpty()
            termios.tcsetwinsize(theirs, (30, 123))
            stack.callback(os.close, ours)
            stack.callback(os.close, theirs)
            prefix = ["sh", "-c", f'exec "$@" > {os.ttyname(theirs)} 2>&1', "sh"]
        job = launch(SOURCE, head=SCRIPT, nproc=1, prefix=prefix, env={"BAR_FD": str(descriptor)})

        def output():
            while terminal and select.select([ours], [], [], 0)[0]:
                received.extend(os.read(ours, 1 << 16))
            return (received if terminal else (job.folder / "n0.output").read_bytes()).decode().replace("\r\n", "\n")

        def wait_output(text):
            job.wait_for(lambda: text in output() or None, repr(text))

        wait_output(f"columns {terminal and 123}\n")
        job.set_flag("begin")
        wait_output("10%|#")
        job.set_flag("log")
        wait_output("and again")
        job.set_flag("redraw")
        wait_output("20%|##")
        job.set_flag("fail")
        wait_output("RECOVERED")
        job.set_flag("draw")
        wait_output("30%|###")
        os.kill(job.controller_pid(), signal.SIGKILL)
        wait_output("perdure agent")
        assert job.finish() == 0
        lines = output().split("\n")
    assert [line.rpartition("\r")[2] for line in lines if "%|" in line] == [" 10%|#", " 20%|##", " 30%|###"]
    runtime = [line for line in lines if line.startswith("perdure: ")]
    assert runtime == ["perdure: no bar yet", "perdure: from the runtime", "perdure: and again"]
    assert lines[lines.index("perdure: and again") - 1] != ""  # no blank line where there was no bar
