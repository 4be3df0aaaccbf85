"""Starts, monitors and kills the processes of one host, and forwards their output."""
