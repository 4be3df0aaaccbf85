"""The job's log, as readable text and as JSON lines."""
