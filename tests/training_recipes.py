"""Reads the recipes of docs/training.md, so that tests run what the page says."""

import re
import shlex

from .tree import ROOT

PAGE = ROOT / "docs" / "training.md"


class Recipes:
    """The page's code, in which each key of `replacements` is replaced with its value, in that order."""

    def __init__(self, replacements):
        self._page = PAGE.read_text()
        for text, replacement in replacements.items():
            assert text in self._page, text
            self._page = self._page.replace(text, str(replacement))

    def _blocks(self, title, language):
        (section,) = re.findall(rf"^## {title}\n(.*?)(?=^## |\Z)", self._page, re.DOTALL | re.MULTILINE)
        return re.findall(rf"^```{language}\n(.*?)^```", section, re.DOTALL | re.MULTILINE)

    def python(self, title):
        """Return the section's only block of Python."""
        (block,) = self._blocks(title, "python")
        return block

    def command(self, title, having):
        """Return the words of the section's only command that contains the text `having`."""
        lines = "".join(self._blocks(title, "bash")).splitlines()
        (line,) = (line for line in lines if having in line)
        return shlex.split(line, comments=True)
