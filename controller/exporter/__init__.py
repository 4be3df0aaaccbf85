"""The exporter: a child process of the controller that serves metrics and sends notifications. See `process.py`."""
