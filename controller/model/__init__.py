"""One model of a job for all views: a pure function of its history and live status. Start at `types.py`."""
