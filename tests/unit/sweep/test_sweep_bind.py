import os
import subprocess
import sys


def test_a_run_gets_its_part_of_the_memory_of_the_job():
    program = "from hpctrain.launch.environment import slurm_memory_bytes; print(slurm_memory_bytes() / 2**20)"
    command = [sys.executable, "-m", "hpctrain.sweep.bind", "1", "4", sys.executable, "-c", program]
    printed = subprocess.check_output(command, env={**os.environ, "SLURM_MEM_PER_NODE": "1000"})
    assert float(printed) == 250
