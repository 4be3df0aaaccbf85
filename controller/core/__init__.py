"""The controller's core: the pure state machine that makes every decision about a job.

The same events always produce the same commands, so replaying the journal restores the state. Nothing in this package
performs IO, reads a clock, draws a random number or imports torch. Time is an argument, in seconds on the controller's
monotonic clock.
"""
