"""Runs the manual's example of a loader with its own state."""

import re
from pathlib import Path


def manual_example():
    manual = (Path(__file__).parents[4] / "docs" / "state.md").read_text()
    (example,) = re.findall(r"```python\n(.*?)```", manual, re.DOTALL)
    return example
