"""Makes tests/releases/COMMIT/models.zip from git history: runs on images, of tuned models, and a sweep.

    python scripts/make_model_fixtures.py COMMIT

    project/      data and tiny pretrained models; run-NAME/, stopped after 4 steps; sweep/, with two of its three runs
    continued/    for each run, the release's own scores and predictions at step 4, and its weights after 8 steps;
                  the weights of the sweep's third run

Needs the development environment. See also make_release_fixtures.py.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pyarrow.parquet
from make_release_fixtures import REPOSITORY, SMALL, STUDY_JOB, pack, remove_traces, write_data
from PIL import Image

IMAGES = f"{SMALL} data.source=images data.path=shapes model.channels=[2] model.hidden=[]"
TUNING = "training.batch_size=4 optimizer.name=sgd optimizer.lr=0.05 schedule.name=constant"
JOBS = {
    "images": IMAGES,
    "tuned-images": f"{TUNING} task.kind=image_classification model.pretrained=vit data.source=images data.path=shapes",
    "tuned-text": f"{TUNING} task.kind=causal_lm model.pretrained=gpt2 data.source=jsonl data.path=texts.jsonl "
    "data.cache_dir=tokens",
}
WITH_COMPAT = {"compat": f"{IMAGES} run.compat=0.2"}
WORDS = ["<unk>", "<s>", "</s>", *"abcdefgh"]


def write_images(folder: Path) -> None:
    """Releases differ in how they read transparency, and in whether they list TIFF and names that begin with _."""
    random = np.random.default_rng(0)
    names = [*(f"{number}.png" for number in range(10)), "10.tif", "_11.png", "_rejected/12.png"]
    for label in ("bar", "dot"):
        for name in names:
            path = folder / "shapes" / label / name
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(random.integers(0, 256, (8, 8, 4), np.uint8)).save(path)


def write_pretrained(folder: Path) -> None:
    """A ViT and a GPT-2 with random weights, and texts."""
    import torch
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    torch.manual_seed(0)
    sizes = {"hidden_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1, "initializer_range": 0.5}
    config = transformers.ViTConfig(image_size=8, patch_size=4, intermediate_size=4, num_labels=2, **sizes)
    transformers.ViTForImageClassification(config).save_pretrained(folder / "vit")
    processor = {"image_processor_type": "ViTImageProcessor", "size": {"height": 8, "width": 8}}
    (folder / "vit/preprocessor_config.json").write_text(json.dumps(processor))
    config = transformers.GPT2Config(vocab_size=len(WORDS), n_positions=16, bos_token_id=1, eos_token_id=2, **sizes)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder / "gpt2")
    backend = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, "<unk>"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token="</s>")
    tokenizer.save_pretrained(folder / "gpt2")
    texts = np.random.default_rng(0).choice(WORDS[3:], (40, 6))
    (folder / "texts.jsonl").write_text("".join(json.dumps({"text": " ".join(text)}) + "\n" for text in texts))


def make(commit: str, work: Path) -> None:
    """Write the archive of a commit; `work` is an empty folder."""
    code, project, continued = work / "code", work / "out" / "project", work / "out" / "continued"
    for folder in (code, project, continued):
        folder.mkdir(parents=True)
    archive = subprocess.run(["git", "archive", commit], cwd=REPOSITORY, check=True, capture_output=True).stdout
    subprocess.run(["tar", "x"], input=archive, cwd=code, check=True)

    def command(*words: str) -> None:
        environment = {**os.environ, "PYTHONPATH": str(code)}
        subprocess.run([sys.executable, "-m", "hpctrain", *words], cwd=project, env=environment, check=True)

    def keep_weights(run: Path, name: str) -> None:
        newest = max(run.glob("checkpoints/step-*"))
        command("checkpoint", "export", str(newest), str(continued / f"{name}.safetensors"))

    write_data(work)
    shutil.copy(work / "houses.csv", project)
    (project / "job.toml").write_text(STUDY_JOB)
    write_images(project)
    write_pretrained(project)

    sweep = ("sweep", "job.toml", "run.curves=false", "training.max_steps=8", "--ranks=1")
    command(*sweep, "--over=optimizer.lr=0.01,0.02", "--out=sweep")
    command(*sweep, "--over=optimizer.lr=0.03", "--out=copy")
    keep_weights(next(project.glob("copy/runs/*")), "sweep")
    shutil.rmtree(project / "copy")

    has_compat = '"0.2"' in (code / "hpctrain/launch/environment.py").read_text()
    for name, settings in (JOBS | WITH_COMPAT if has_compat else JOBS).items():
        train = ("train", *settings.split(), "run.curves=false")
        command(*train, f"run.dir=run-{name}", "training.max_steps=4")
        command("evaluate", f"run-{name}", "--out", str(work / f"{name}.json"))
        new_data = ("--data=texts.jsonl", "--max-new-tokens=3") if name == "tuned-text" else ("--data=shapes",)
        command("predict", f"run-{name}", *new_data, "--out", str(work / name))
        results = {
            "scores": json.loads((work / f"{name}.json").read_text()),
            "predictions": pyarrow.parquet.read_table(work / name).to_pydict(),
        }
        (continued / f"{name}.json").write_text(json.dumps(results))
        shutil.copytree(project / f"run-{name}", project / "copy")
        command(*train, "run.dir=copy", "run.resume=auto", "training.max_steps=8")
        keep_weights(project / "copy", name)
        shutil.rmtree(project / "copy")

    for path in [*project.rglob("logs"), project / "tokens"]:
        shutil.rmtree(path)
    for pattern in ("environment.json", "steps.npz", ".lock", "*.html", "curves.png"):
        for path in [*project.rglob(pattern)]:
            path.unlink()
    paths = {str(project): "/old/project", sys.prefix: "/old/venv", str(REPOSITORY): "/old/checkout", str(work): "/old"}
    remove_traces(work / "out", paths)
    pack([project, continued], work / "out" / "models.zip")
    shutil.copy(work / "out" / "models.zip", REPOSITORY / "tests/releases" / commit)


if __name__ == "__main__":
    for release in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as temporary:
            make(release, Path(temporary).resolve())
