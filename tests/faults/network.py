"""Network namespaces that a test can partition."""

import secrets
import subprocess


class Network:
    """A bridge with one namespace per name. The addresses are .1, .2, ... in order, and .254 for the test."""

    def __init__(self, *names: str) -> None:
        self.names = names
        self.mark = secrets.token_hex(3)
        self.subnet = f"10.213.{secrets.randbelow(256)}"
        self._bridge = f"pd{self.mark}b"
        self._ip(f"link add {self._bridge} type bridge forward_delay 0")
        self._ip(f"addr add {self.subnet}.254/24 dev {self._bridge}")
        self._ip(f"link set {self._bridge} up")
        for name in names:
            space, outer, inner = self.space(name), self._outer(name), self.interface(name)
            self._ip(f"netns add {space}")
            self._ip(f"link add {outer} type veth peer name {inner}")
            self._ip(f"link set {inner} netns {space}")
            self._ip(f"link set {outer} master {self._bridge} up")
            for command in (f"addr add {self.address(name)}/24 dev {inner}", f"link set {inner} up", "link set lo up"):
                self._ip(f"-n {space} {command}")

    def space(self, name: str) -> str:
        return f"pd{self.mark}-{name}"

    def address(self, name: str) -> str:
        return f"{self.subnet}.{self.names.index(name) + 1}"

    def interface(self, name: str) -> str:
        return f"pd{self.mark}i{self.names.index(name) + 1}"

    def use_jumbo_frames(self, name: str) -> None:
        # Without the limit, the kernel passes unsegmented packets through any MTU.
        self._ip(f"-n {self.space(name)} link set {self.interface(name)} mtu 9000 gso_max_segs 1")
        self._ip(f"link set {self._outer(name)} mtu 9000")

    def drop_jumbo_frames(self, name: str) -> None:
        """Give the switch port of `name` the wrong MTU. Small packets still pass, and nothing reports the others."""
        self._ip(f"link set {self._outer(name)} mtu 1500")

    def prefix(self, name: str) -> list[str]:
        """Return a command prefix that runs a program in the namespace `name`."""
        return ["ip", "netns", "exec", self.space(name)]

    def cut(self, name: str) -> None:
        self._ip(f"link set {self._outer(name)} down")

    def reconnect(self, name: str) -> None:
        self._ip(f"link set {self._outer(name)} up")

    def remove(self) -> None:
        for name in self.names:
            subprocess.run(["ip", "netns", "del", self.space(name)], capture_output=True, check=False)
            subprocess.run(["ip", "link", "del", self._outer(name)], capture_output=True, check=False)
        subprocess.run(["ip", "link", "del", self._bridge], capture_output=True, check=False)

    def _outer(self, name: str) -> str:
        return f"pd{self.mark}o{self.names.index(name) + 1}"

    def _ip(self, words: str) -> None:
        done = subprocess.run(["ip", *words.split()], capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"ip {words}: {done.stderr.strip()}")
