"""The data and weights that the published results need: checking that they are the right ones, and reading them."""

from __future__ import annotations

import gzip
import hashlib
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from torch.utils.data import TensorDataset

SHAKESPEARE_SHA256 = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"
GET_SHAKESPEARE = (
    "Download https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt and give its "
    "path: --shakespeare input.txt, or with make SHAKESPEARE=input.txt"
)

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
# Of the unpacked content, because the same data can be compressed in many ways.
FASHION_MNIST_SHA256 = {
    "train-images-idx3-ubyte.gz": "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
    "train-labels-idx1-ubyte.gz": "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
    "t10k-images-idx3-ubyte.gz": "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
    "t10k-labels-idx1-ubyte.gz": "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
}
GET_FASHION_MNIST = (
    "Install Debian's package dataset-fashion-mnist, or download the four .gz files of "
    "https://github.com/zalandoresearch/fashion-mnist and give their folder: --fashion-mnist DIR"
)

GPT2 = "openai-community/gpt2"
GPT2_REVISION = "607a30d783dfa663caf39e06633721c8d4cfcd7e"
GPT2_FILES = ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json")


class DataError(Exception):
    """Data are missing or wrong. The message says what to get, and where."""


def check_shakespeare(path: Path | None) -> None:
    """Raises DataError unless the file is Tiny Shakespeare."""
    if path is None:
        raise DataError(f"Tiny Shakespeare is needed. {GET_SHAKESPEARE}")
    _check_file(path, SHAKESPEARE_SHA256, "Tiny Shakespeare", GET_SHAKESPEARE, packed=False)


def check_fashion_mnist(folder: Path) -> None:
    """Raises DataError unless the folder has the four files of Fashion-MNIST."""
    for name, sha256 in FASHION_MNIST_SHA256.items():
        _check_file(folder / name, sha256, "Fashion-MNIST", GET_FASHION_MNIST, packed=True)


def gpt2_folder() -> Path:
    """The folder of GPT-2 in Hugging Face's cache, after a download if it is not there. Raises DataError."""
    try:
        from huggingface_hub import hf_hub_download

        paths = [hf_hub_download(GPT2, name, revision=GPT2_REVISION) for name in GPT2_FILES]
    except Exception as error:  # the hub's client passes on those of its HTTP library, which differs by version
        raise DataError(
            f"GPT-2 cannot be downloaded ({type(error).__name__}). Install hpctrain[pretrained], run "
            f"`hf download {GPT2} {' '.join(GPT2_FILES)} --revision {GPT2_REVISION}` where the hub can be reached, "
            "and set HF_HOME to that cache"
        ) from error
    return Path(paths[0]).parent


def read_fashion_mnist(folder: Path, split: str) -> TensorDataset:
    """Images of 1 x 28 x 28 values from 0 to 1, and their labels. `split` is "train" or "t10k"."""
    import torch  # only the ranks need it
    from torch.utils.data import TensorDataset

    def numbers(name: str, header_bytes: int) -> torch.Tensor:
        content = gzip.decompress((folder / name).read_bytes())
        return torch.tensor(np.frombuffer(content, np.uint8, offset=header_bytes))

    images = numbers(f"{split}-images-idx3-ubyte.gz", 16).view(-1, 1, 28, 28)
    labels = numbers(f"{split}-labels-idx1-ubyte.gz", 8)
    return TensorDataset(images / 255, labels.long())


def _check_file(path: Path, sha256: str, name: str, advice: str, *, packed: bool) -> None:
    try:
        content = path.read_bytes()
        if packed:
            content = gzip.decompress(content)
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise DataError(f"{name} cannot be read from {path}: {reason}. {advice}") from error
    if hashlib.sha256(content).hexdigest() != sha256:
        raise DataError(f"{path} is not the published {name}: its SHA-256 differs. {advice}")
