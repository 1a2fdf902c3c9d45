"""Finds the folder of a pretrained model: the user's own, or one in the cache of the Hugging Face Hub."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import shell_line
from hpctrain.base.url import without_credentials
from hpctrain.base.whole_file import read_json_object
from hpctrain.errors import EnvironmentProblem, HpctrainError, ModelError, SettingsError, is_out_of_memory
from hpctrain.job.settings import Model
from hpctrain.layout.rank_group import RankGroup

_WEIGHTS, _INDEX = "model.safetensors", "model.safetensors.index.json"
_SMALL_FILES = ("*.json", "*.txt", "*.model", "*.model.v*", "*.jinja", "*.spm", "*.codes", "*.tokenizer", "*.tiktoken")
_NAMED_TEMPLATES = "additional_chat_templates/*.jinja"
_TOKENIZERS = ("tokenizer.json", "vocab.json", "vocab.txt", "*.model")
_PROCESSORS = ("preprocessor_config.json", "processor_config.json")
_SETTINGS = ("config.json", "generation_config.json", _INDEX, *_PROCESSORS)
_TOKENIZER_SETTINGS = ("tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "chat_template.j*")


def check_installed(*, lora: bool) -> None:
    """Raise EnvironmentProblem if a package is missing."""
    for package in ("transformers", "PIL", *["peft"] * lora):
        if find_spec(package) is None:
            raise EnvironmentProblem(f'task.kind needs the package {package}: pip install "hpctrain[pretrained]"')


def has_transformers_4() -> bool:
    """Whether transformers is older than version 5, which changed how models are loaded and saved."""
    import transformers

    return transformers.__version__.startswith("4.")


def model_folder(
    name: str, ranks: RankGroup, *, for_images: bool, revision: str = "", with_weights: bool = True
) -> Path:
    """Rank 0 downloads what its cache lacks; then one rank of each host that does not see that cache. All ranks."""
    folder = ranks.once(lambda: str(_fetch(name, for_images, with_weights, revision or None)))
    hosts = ranks.gather("" if afresh(folder).is_dir() else socket.gethostname())
    host = hosts[ranks.rank]
    commit = commit_of(name, Path(folder)) or None
    is_first = bool(host) and hosts.index(host) == ranks.rank
    found = ranks.collect(lambda: str(_fetch(name, for_images, with_weights, commit)) if is_first else "")
    return Path(found[hosts.index(host)] if host else folder)


def fetch_before_job(settings: Model, *, for_images: bool, has_other_cache: bool) -> str:
    """Download a model for compute nodes without internet. Returns what the user must do instead; empty if nothing.

    This Python may lack the packages of the job. `has_other_cache`: whether the job sets the place of its own cache.
    """
    name = settings.pretrained
    if Path(name).is_dir() or Path(name).is_absolute():
        return ""
    if has_other_cache:
        reason = "the site profile sets the job's own cache"
    elif find_spec("huggingface_hub") is None:
        reason = "this Python lacks huggingface_hub"
    else:
        try:
            _fetch(name, for_images, True, settings.revision or None)
        except ModelError as error:
            return f"the job may fail: {error}"
        return ""
    revision = ["--revision", settings.revision] if settings.revision else []
    return (
        f"the model {without_credentials(name)} was not downloaded, because {reason}. For nodes without internet, run "
        f"`{shell_line(['hf', 'download', without_credentials(name), *revision])}` once on a login node, in the "
        "job's environment and with its HF_HOME"
    )


def config_folder(name: str, revision: str) -> Path:
    """Return a folder with the model's config.json. Nothing else is downloaded."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    if Path(name).is_dir():
        if not (Path(name) / "config.json").exists():
            raise ModelError(f'model.pretrained "{name}" {_lack(Path(name), for_images=False, with_weights=False)}')
        return Path(name)
    with loading(f'model.pretrained "{without_credentials(name)}" is no folder, and its config.json on the hub'):
        file = try_to_load_from_cache(name, "config.json", revision=revision or None)
        if not isinstance(file, str):
            file = hf_hub_download(name, "config.json", revision=revision or None)
    return Path(file).parent


def commit_of(name: str, folder: Path) -> str:
    """The commit of a result of `model_folder`, after which the cache names it; empty for the user's own folder."""
    return "" if Path(name) == folder else folder.name


def revision_to_load(settings: Model, saved: Mapping[str, Any], *, is_resumed: bool) -> str:
    """The commit that `saved` weights of this model were trained with, or else the setting. Raises SettingsError."""
    commit = str(saved.get("commit", ""))
    if not commit:
        return settings.revision
    if settings.pretrained != saved["name"]:
        # A resumed run inherits the commit from its record, but a copy of the model in a folder has none.
        return "" if settings.revision == commit and Path(settings.pretrained).is_dir() else settings.revision
    if settings.revision in ("", saved["revision"], commit):
        return commit
    if is_resumed:
        raise SettingsError(
            f'model.revision is "{settings.revision}", but the run was trained with commit {commit} of '
            f"{settings.pretrained}: omit it, or start again in another run.dir"
        )
    return settings.revision


def weight_files(folder: Path) -> list[Path]:
    """Its safetensors files, whether they exist or not."""
    index = {} if (folder / _WEIGHTS).exists() else read_json_object(folder / _INDEX) or {}
    return [folder / name for name in sorted({*index.get("weight_map", {}).values()}) or [_WEIGHTS]]


def model_files(folder: Path, preprocessor: Any) -> list[str]:
    """Return the names of the files that make up the model. The user may keep others in its folder."""
    vocabularies = getattr(preprocessor, "vocab_files_names", {}).values()
    patterns = (*_SETTINGS, *_TOKENIZER_SETTINGS, *_TOKENIZERS, *vocabularies)
    small = (file for pattern in patterns for file in folder.glob(pattern) if file.is_file())
    return sorted({file.name for file in (*weight_files(folder), *small)})


def _fetch(name: str, for_images: bool, with_weights: bool, revision: str | None) -> Path:
    if revision and Path(name).is_dir():
        raise SettingsError(
            f'model.revision is "{revision}", but model.pretrained "{name}" is a folder, which has no revisions: omit '
            "it, or rename the folder if the model of the hub is meant"
        )
    folder = Path(name) if Path(name).is_dir() else _from_hub(name, for_images, with_weights, revision)
    if lack := _lack(folder, for_images, with_weights):
        raise ModelError(f'model.pretrained "{name}" {lack}')
    return folder


def _from_hub(name: str, for_images: bool, with_weights: bool, revision: str | None) -> Path:
    """A complete copy in the cache is used without a request: nodes may be offline, and the model must not change."""
    from huggingface_hub import constants, snapshot_download, try_to_load_from_cache

    with suppress(ValueError):  # not the form of a name
        cached = try_to_load_from_cache(name, "config.json", revision=revision)
        if isinstance(cached, str) and not _lack(Path(cached).parent, for_images, with_weights):
            return Path(cached).parent
    try:
        with quiet() if find_spec("transformers") else nullcontext():
            folder = Path(
                snapshot_download(name, revision=revision, allow_patterns=[*_SMALL_FILES], ignore_patterns="*/*")
            )
            # The hub warns of patterns that match nothing, and most models have no such templates.
            snapshot_download(name, revision=folder.name, allow_patterns=[_NAMED_TEMPLATES, "config.json"])
            if with_weights:  # last, because with them the cache counts as complete
                weights = [file.name for file in weight_files(folder)]
                snapshot_download(name, revision=folder.name, allow_patterns=weights)
    except Exception as error:  # those of the hub, of its HTTP client, and of the disk
        model, download = f'model.pretrained "{without_credentials(name)}"', "hf download NAME"
        if revision:
            model += f' at model.revision "{revision}"'
            download += f" --revision {revision}"
        raise ModelError(
            f"{model} is no folder on {socket.gethostname()} (in {Path.cwd()}), "
            f"is not in the cache {constants.HF_HUB_CACHE}, and cannot be downloaded ({_first_line(error)}): check the "
            f"name; a private or gated model needs `hf auth login`; for nodes without internet, run `{download}` "
            "on a login node"
        ) from None
    return folder


def _lack(folder: Path, for_images: bool, with_weights: bool) -> str:
    if (folder / "adapter_config.json").exists():
        return "is an adapter: name a whole model, such as one that was exported with its adapter merged"
    if not (folder / "config.json").exists():
        return "has no config.json: name a folder that save_pretrained() has written"
    if b'"pretrained_cfg"' in (folder / "config.json").read_bytes():
        return "is a model of timm, and not of transformers: return timm.create_model(...) from model.factory or a task"
    if missing := [file.name for file in weight_files(folder) if with_weights and not file.exists()]:
        return f"has no {missing[0]}; pickled weights (.bin) are not read: convert them with save_pretrained()"
    if not any(any(folder.glob(pattern)) for pattern in (_PROCESSORS if for_images else _TOKENIZERS)):
        what = "image processor" if for_images else "tokenizer"
        return f"has no {what}: check task.kind, or save the {what} into its folder with save_pretrained()"
    return ""


@contextmanager
def quiet() -> Iterator[None]:
    """Context without the progress bars and reports of transformers, which every rank would print."""
    from transformers.utils import logging

    level, had_bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()  # type: ignore[no-untyped-call]
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if had_bars:
            logging.enable_progress_bar()  # type: ignore[no-untyped-call]


@contextmanager
def loading(what: str) -> Iterator[None]:
    """Quiet context that raises ModelError for the errors of transformers and peft."""
    try:
        with quiet():
            yield
    except Exception as error:
        if isinstance(error, HpctrainError) or is_out_of_memory(error):
            raise
        if "trust_remote_code" in str(error):
            raise ModelError(f"{what} needs its own code, which is not run: load it in a hpctrain.Task") from None
        raise ModelError(f"{what} cannot be loaded: {_first_line(error)}") from error


def _first_line(error: Exception) -> str:
    line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {' '.join(map(without_credentials, line.split())):.300}"
