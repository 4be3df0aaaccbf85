"""Decides what the job tries after a failure, and when a restart would be useless or harmful."""
