"""What the default job loads. Every rank pays for each module, before its first step."""

import subprocess
import sys
from pathlib import Path

OPTIONAL = (
    *("model_parallel", "sharding", "strategies", "compress"),
    *("services", "privacy", "slurm", "supervise", "adopt", "pretrained", "inference"),
    *("train.balance", "train.forecast.pipeline_stages", "train.forecast.step_forecast"),
    *("train.forecast.strategy_candidates", "costs.mesh_step", "costs.strategy"),
)

# A launcher of local ranks imports `imports_of_job` in advance, so these modules count too.
PROGRAM = """
import sys
from importlib import import_module
from pathlib import Path
from hpctrain.job.sections.run import Run
from hpctrain.train.__main__ import main
from hpctrain.train.imports import imports_of_job

assert main(["model.engine=torch", "training.max_steps=1", "run.curves=false", "run.dir=run"]) == 0
for name in imports_of_job(Run(), "torch"):
    import_module(name)
Path("modules.txt").write_text(" ".join(sys.modules))
"""


def test_the_default_job_loads_no_other_axis_strategy_or_service(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True, timeout=120)
    loaded = (tmp_path / "modules.txt").read_text().split()
    assert "hpctrain.train.engines.torch_engine" in loaded
    assert [name for name in OPTIONAL if f"hpctrain.{name}" in loaded] == []
