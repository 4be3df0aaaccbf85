"""Reads from git which share belongs to the current commit, and which files the last commits have changed."""

import subprocess
from pathlib import Path

from .plan import SHARES

RECENT_COMMITS = 50


def _git(root: Path, *arguments: str) -> list[str]:
    """Return the lines of git's output, or none if git or the repository is missing."""
    command = ["git", "--git-dir=.git", *arguments]
    try:
        done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=300, check=True)
    except (OSError, subprocess.CalledProcessError):
        return []
    return [line for line in done.stdout.splitlines() if line]


def share_of_commit(root: Path) -> str:
    """Choose by the hash, which unlike the number of commits is the same in a shallow clone. Without git, return 1."""
    (commit,) = _git(root, "rev-parse", "HEAD") or ["0"]
    return str(int(commit, 16) % SHARES + 1)


def changed_files(root: Path) -> list[str]:
    """Return the files that the last commits have added or edited, newest first. A mere move is no change."""
    # The oldest commit of a shallow clone has no parent, and seems to add every file.
    commits = [f"--max-count={RECENT_COMMITS}", "--min-parents=1"]
    return _git(root, "log", *commits, "--format=", "--name-only", "--find-renames=100%", "--diff-filter=AM")
