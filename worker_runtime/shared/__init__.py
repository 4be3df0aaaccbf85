"""Code that both the ranks and their agent use: the heartbeat page, death detection and environment rules."""
