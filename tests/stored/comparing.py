"""Compares stored output with today's."""

import re
from datetime import datetime

TIMES = ("at", "began", "entered", "fault", "completed")


def differences(old, new, path=""):
    """Yield what `new` lacks or changes. Times may differ slightly, because the log was written after the journal."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            yield from differences(value, new.get(key, "<missing>"), f"{path}.{key}")
    elif isinstance(old, list) and isinstance(new, list):
        if path.endswith(".events"):  # the log also has the agents' lines
            new = [each for each in new if each["text"] in {line["text"] for line in old}]
        if len(old) != len(new):
            yield path, old, new
        for place, pair in enumerate(zip(old, new, strict=False)):
            yield from differences(*pair, f"{path}.{place}")
    elif old == new:
        return
    elif path.rpartition(".")[2] in TIMES and isinstance(old, str) and isinstance(new, str):
        if abs((datetime.fromisoformat(old) - datetime.fromisoformat(new)).total_seconds()) > 0.1:
            yield path, old, new
    elif path.endswith(".summary"):  # releases have called the number of finished steps "step"
        yield from differences(re.sub(r", step (\d+)$", r", after \1 steps", old), new, f"{path} text")
    else:
        yield path, old, new
