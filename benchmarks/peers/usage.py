"""Runs a command, and prints its CPU time, its peak memory and the bytes that it has read, as JSON.

A process inherits its parent's peak memory, so the parent must be as small as this one.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

process = subprocess.Popen(sys.argv[1:], stdout=subprocess.DEVNULL)
os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
read_bytes = int(Path(f"/proc/{process.pid}/io").read_text().split()[1])
_, status, usage = os.wait4(process.pid, 0)
cpu_s = usage.ru_utime + usage.ru_stime
print(json.dumps({"cpu_s": cpu_s, "memory_bytes": usage.ru_maxrss << 10, "read_bytes": read_bytes}))
sys.exit(os.waitstatus_to_exitcode(status))
