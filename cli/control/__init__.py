"""The commands that send a request to a running job: `stop`, `drain`, `reload`, `grow` and `chaos`."""
