"""`on_first_host.py FLAG COMMAND...`: any command on the first of two hosts, with its exit code.

In its words, {agent} is the program that a launcher calls in place of ssh. When the file FLAG appears, the command gets
SIGUSR1. The last line of the output is the number of bytes that the second host has sent over its link.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))  # for `benchmarks`, before an installed package of that name

from benchmarks.harness.hosts import hosts
from benchmarks.harness.namespaces import enter_namespaces

if __name__ == "__main__":
    enter_namespaces()
    flag = Path(sys.argv[1])
    with hosts("1gbit", 2) as made:
        words = [word.replace("{agent}", str(made.folder / "agent")) for word in sys.argv[2:]]
        process = subprocess.Popen([*made.first, *words], stdin=subprocess.DEVNULL)
        while process.poll() is None and not flag.exists():
            time.sleep(0.05)
        process.send_signal(signal.SIGUSR1)  # nothing happens if it has ended
        code = process.wait()
        (link,) = json.loads(subprocess.check_output(["ip", "-json", "-statistics", "link", "show", "host2"]))
        print(f"\n{link['stats64']['rx']['bytes']}")
    sys.exit(code)
