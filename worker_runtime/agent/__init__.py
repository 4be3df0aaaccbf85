"""The agent: the parent process of one host's ranks. It starts and stops them and detects crashes and hangs."""
