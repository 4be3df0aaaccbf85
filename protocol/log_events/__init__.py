"""The events of the job's log, each declared once as a type.

To add an event, declare a subclass of `LogEvent` in the module for its subject. The tag is the event's name in the log,
and the fields are its keys in `perdure.jsonl`. Both are public and never change. The docstring gives the meaning and,
in a paragraph that starts with `Action:`, what the user should do. `docs/log.md` is generated from these docstrings.
"""
