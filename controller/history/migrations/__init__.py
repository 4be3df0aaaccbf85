"""Opens the histories and run directories of earlier releases, for the processes that read a job's history."""
