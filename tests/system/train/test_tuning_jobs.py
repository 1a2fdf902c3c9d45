"""Real models of the hub, by name, on two ranks: they learn, and their exports load."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from support.tiny_pretrained import write_jsonl

pytestmark = pytest.mark.slow

ADAMW = ("optimizer.name=adamw", "optimizer.lr=0.0002", "training.batch_size=8", "data.test_fraction=0.25")


def tuned(launch: Callable, folder: Path, *settings: str) -> tuple[dict[str, float], str]:
    """The final figures, and the exported folder."""
    run, out = folder / "run", str(folder / "tuned")
    command = ("python", "-m", "hpctrain.train", *settings, f"run.dir={run}", "run.curves=false")
    done = launch(*command, ranks=2, timeout=900)
    assert done.returncode == 0, done.stderr
    done = launch("python", "-m", "hpctrain.checkpoint", "export", str(run), out, "--format=pretrained", timeout=300)
    assert done.returncode == 0, done.stderr
    return json.loads((run / "summary.json").read_text())["final"], out


def distilgpt2_learns_its_answers_in_stages(launch: Callable, tmp_path: Path) -> None:
    from transformers import pipeline

    records = [{"prompt": f"Job {number} is", "completion": " queued"} for number in range(32)]
    data = (
        "data.source=jsonl",
        f"data.path={write_jsonl(tmp_path / 'a.jsonl', records)}",
        f"data.cache_dir={tmp_path}",
    )
    job = str(Path(__file__).parents[3] / "jobs" / "tune_gpt2.toml")
    final, out = tuned(launch, tmp_path, job, *data, *ADAMW, "training.max_steps=12", "parallel.pipeline=2")
    assert final["test_perplexity"] < 1.5
    assert pipeline("text-generation", out)("Job 77 is", do_sample=False)[0]["generated_text"] == "Job 77 is queued"


def distilbert_learns_classes_with_lora(launch: Callable, tmp_path: Path) -> None:
    from transformers import pipeline

    words = {"good": ("great", "wonderful", "lovely", "superb"), "bad": ("awful", "terrible", "horrible", "dreadful")}
    records = [
        {"text": f"the {thing} was {word}", "label": label}
        for thing in ("film", "food", "trip", "book")
        for label in words
        for word in words[label]
    ]
    model = ("task.kind=text_classification", "model.pretrained=distilbert/distilbert-base-uncased", "model.lora.r=8")
    data = (f"data.path={write_jsonl(tmp_path / 'a.jsonl', records)}", f"data.cache_dir={tmp_path}")
    final, out = tuned(
        launch, tmp_path, *model, *data, *ADAMW, "optimizer.lr=0.001", "training.epochs=5", "parallel.tensor=2"
    )
    assert final["test_accuracy"] == 1
    assert pipeline("text-classification", out)("the hotel was awful")[0]["label"] == "bad"


def resnet_learns_classes_of_images(launch: Callable, tmp_path: Path) -> None:
    from PIL import Image
    from transformers import pipeline

    for number in range(16):
        folder = tmp_path / "images" / ("noise", "stripes")[number % 2]
        folder.mkdir(parents=True, exist_ok=True)
        shape = 60 + 9 * number, 200 - 5 * number
        pixels = (
            np.indices(shape)[0] // 6 % 2 * 255 if number % 2 else np.random.default_rng(number).integers(0, 256, shape)
        )
        Image.fromarray(pixels.astype(np.uint8)).save(folder / f"{number}.jpg")
    model = ("task.kind=image_classification", "model.pretrained=microsoft/resnet-50", f"data.path={folder.parent}")
    final, out = tuned(launch, tmp_path, *model, *ADAMW, "optimizer.lr=0.001", "training.epochs=3")
    assert final["test_accuracy"] == 1
    assert pipeline("image-classification", out)(str(folder / "15.jpg"))[0]["label"] == "stripes"


@pytest.mark.parametrize(
    "check",
    [distilgpt2_learns_its_answers_in_stages, distilbert_learns_classes_with_lora, resnet_learns_classes_of_images],
)
def test_a_model_of_the_hub(launch: Callable, tmp_path: Path, check: Callable) -> None:
    check(launch, tmp_path)
