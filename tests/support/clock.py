"""Change the clocks of nodes (clock.c)."""

import shutil
import struct
import subprocess
from pathlib import Path

from tests.support.node import Node

SOURCE = Path(__file__).with_name("clock.c")


def clock_problem() -> str | None:
    return None if shutil.which("gcc") else "gcc is missing"


class Clocks:
    """Clocks for each node. Create this before the nodes start. `directory` is for its files."""

    def __init__(self, nodes: list[Node], directory: Path) -> None:
        library = directory / "clock.so"
        subprocess.run(["gcc", "-std=gnu23", "-shared", "-fPIC", "-O1", "-o", library, SOURCE, "-ldl"], check=True)
        self._files = {node.name: directory / f"{node.name}.clock" for node in nodes}
        for node in nodes:
            self._files[node.name].write_bytes(struct.pack("3l", 0, 0, 0))
            node.environment |= {"LD_PRELOAD": str(library), "CLOCK_FILE": str(self._files[node.name])}

    def move(self, node: Node, seconds: float, *, boottime: float = 0, monotonic: float = 0) -> None:
        """Set the node's wall clock and its other clocks to the machine's time plus so many seconds."""
        with self._files[node.name].open("r+b", buffering=0) as file:
            file.write(struct.pack("3l", *(round(offset * 1e9) for offset in (seconds, boottime, monotonic))))
