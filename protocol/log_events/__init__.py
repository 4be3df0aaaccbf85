"""The events of the job's log, each declared once as a type.

To add an event, declare a subclass of `LogEvent` in the module for its subject. The tag and the fields are its name
and its keys in `perdure.jsonl`. Both are public and never change. The docstring gives the meaning and,
in a paragraph that starts with `Action:`, what the user should do. `docs/log.md` is generated from these docstrings.

The console is written for a user who has read no manual. An event therefore also declares how the console shows it
(`shown_as`, `is_routine`, `brief`), and its text follows these rules, which `tests/faults/operating/test_console.py`
checks:

- The console says each thing once.
- The controller and the agents do not know whether a framework, perdure's loop or the user's own code drives the
  training. So their advice names only settings and commands, which every user has. The calls of a hand-written loop
  belong in the event's `Action:`.
- A fact that needs no action and names the entries of a checkpoint has the level `debug`.
"""
