"""The versions, the GPUs and their links. torch runs in other processes, because a broken driver may crash it."""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Mapping
from importlib.metadata import distributions

from scripts.gpu_report.page import fenced
from scripts.gpu_report.process import run

SILENT_SECONDS = 300.0
OPTIONAL_PACKAGES = "cupy", "transformers", "peft", "pyarrow", "xarray", "zarr", "netCDF4", "cftime", "matplotlib"
QUERIES = (
    "nvidia-smi --query-gpu=index,name,driver_version,memory.total,memory.used,compute_mode --format=csv",
    "nvidia-smi topo -m",
    "rocm-smi --showdriverversion --showtopo",
)
ASK_TORCH = """
import json, torch
gpus = [torch.cuda.get_device_properties(number) for number in range(torch.cuda.device_count())]
facts = {
    "torch": torch.__version__,
    "CUDA": torch.version.cuda or torch.version.hip and f"ROCm {torch.version.hip}",
    "cuDNN": torch.backends.cudnn.version(),
    "NCCL": gpus and ".".join(map(str, torch.cuda.nccl.version())),
}
names = [f"{gpu.name} ({gpu.total_memory / 2**30:.1f} GiB, capability {gpu.major}.{gpu.minor})" for gpu in gpus]
facts["GPUs of torch"] = ", ".join(f"{names.count(name)} x {name}" for name in dict.fromkeys(names))
print("facts:", json.dumps([{name: value or "none" for name, value in facts.items()}, len(gpus)]))
"""


def torch_facts() -> tuple[dict[str, str], int]:
    """What torch says of its libraries and GPUs, and the number of these."""
    ended = run([sys.executable, "-c", ASK_TORCH], SILENT_SECONDS)
    if answer := re.search(r"^facts: (.*)$", ended.output, re.MULTILINE):
        facts, num_gpus = json.loads(answer[1])
        return facts, num_gpus
    return {"GPUs of torch": "none", "error of torch": f"{ended.failure}\n\n{fenced(ended.output)}\n"}, 0


def describe_gpus(facts: Mapping[str, str | int]) -> str:
    """A list of these facts and of the optional packages, and what the driver's programs say."""
    versions = {package.metadata.get("Name", "").lower(): package.version for package in [*distributions()][::-1]}
    lines = [f"- {name}: {value}" for name, value in facts.items()]
    for package in OPTIONAL_PACKAGES:
        builds = [name for name in versions if re.fullmatch(rf"{package.lower()}(-(cuda|rocm).*)?", name)]
        lines += [f"- {name}: {versions[name]}" for name in builds] or [f"- {package}: **not installed**"]
    queries = [query.split() for query in QUERIES if shutil.which(query.split()[0])]
    if not queries:
        lines.append("- driver and topology: unknown, because neither nvidia-smi nor rocm-smi is here")
    return "\n\n".join(["\n".join(lines), *map(_output_of, queries)])


def _output_of(words: list[str]) -> str:
    ended = run(words, SILENT_SECONDS)
    text = f"### {' '.join(words)}\n\n"
    if ended.failure:
        text += f"**Failed: {ended.failure}.**\n\n"
    return text + fenced(ended.output)
