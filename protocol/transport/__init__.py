"""ZeroMQ sockets, and reliable message delivery on top of them."""
