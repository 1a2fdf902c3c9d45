"""What the adapters use of Lightning and transformers that may change in any version, and the probe for each name.

A probe runs no code of a trainer, so it can come before the first step. Importing this file imports neither library.
"""

from __future__ import annotations

import inspect
import sys
from dataclasses import dataclass
from functools import partial, reduce
from importlib import import_module
from typing import Any, Literal

from hpctrain.base.signatures import signature_of


@dataclass(frozen=True)
class LibraryName:
    """A private name, a member of a private class, or a function whose signature an adapter relies on.

    Attributes:
        path: "trainer.attribute" of the script's trainer, or "module:attribute". A dot stands for the library.
        parameters: the first ones of a method or class, without `self`; None if they do not matter.
        more: which further parameters it may have.
        is_set_later: whether only instances have it, and none is at hand. A method of the class must then name it.
        is_optional: whether the adapter also resumes exactly without it.
    """

    path: str
    parameters: tuple[str, ...] | None = None
    more: Literal["none", "with defaults", "any"] = "none"
    is_set_later: bool = False
    is_optional: bool = False


_called = partial(LibraryName, more="with defaults")
_passed_on = partial(LibraryName, more="any")
_set_later = partial(LibraryName, is_set_later=True)

_CHECKPOINTS = "trainer._checkpoint_connector"
_FIT_LOOP = "trainer.fit_loop"
_EPOCH_LOOP = "trainer.fit_loop.epoch_loop"
_FETCHER = ".loops.fetchers:_PrefetchDataFetcher"
_RESULTS = ".trainer.connectors.logger_connector.result"

LIGHTNING_NAMES = (
    _passed_on(".:Trainer.fit", ("model", "train_dataloaders", "val_dataloaders", "datamodule", "ckpt_path")),
    _set_later(".strategies:DDPStrategy._start_method"),
    _set_later(".callbacks:LearningRateFinder._early_exit"),
    _set_later(".callbacks:BatchSizeFinder._early_exit"),
    # Checkpoints and signals
    LibraryName(f"{_CHECKPOINTS}.trainer"),
    _passed_on(f"{_CHECKPOINTS}.resume_start", ("checkpoint_path",)),
    _called(f"{_CHECKPOINTS}.restore", ("checkpoint_path",)),
    _called(f"{_CHECKPOINTS}.dump_checkpoint", ("weights_only",)),
    LibraryName(f"{_CHECKPOINTS}._ckpt_path"),
    LibraryName(f"{_CHECKPOINTS}._loaded_checkpoint"),
    _passed_on(".:Trainer.save_checkpoint", ("filepath",)),
    LibraryName(".callbacks:ModelCheckpoint.file_exists", ("filepath", "trainer")),
    _set_later(".callbacks:ModelCheckpoint._last_checkpoint_saved", is_optional=True),
    LibraryName("trainer._signal_connector.trainer"),
    LibraryName("trainer._signal_connector.register_signal_handlers", ()),
    # These affect only the estimate of a save's memory.
    _set_later(".strategies:FSDPStrategy._state_dict_type", is_optional=True),
    _set_later(".strategies:ModelParallelStrategy._save_distributed_checkpoint", is_optional=True),
    # Loops
    LibraryName(f"{_FIT_LOOP}.trainer"),
    LibraryName(f"{_FIT_LOOP}.setup_data", ()),
    LibraryName(f"{_FIT_LOOP}.run", ()),
    LibraryName(f"{_FIT_LOOP}.on_run_start", ()),
    LibraryName(f"{_FIT_LOOP}.done.fget"),
    _called(f"{_FIT_LOOP}.state_dict", ()),
    _called(f"{_FIT_LOOP}.epoch_progress.load_state_dict", ("state_dict",)),
    LibraryName(f"{_FIT_LOOP}._restarting"),
    LibraryName(f"{_EPOCH_LOOP}.trainer"),
    LibraryName(f"{_EPOCH_LOOP}.on_run_start", ("data_fetcher",)),
    LibraryName(f"{_EPOCH_LOOP}.on_advance_end", ("data_fetcher",)),
    _called(f"{_EPOCH_LOOP}.on_load_checkpoint", ("state_dict",)),
    _called(f"{_EPOCH_LOOP}._should_accumulate", ()),
    _called(f"{_EPOCH_LOOP}._should_check_val_fx", ("data_fetcher",)),
    _called(f"{_EPOCH_LOOP}._num_ready_batches_reached", ()),
    LibraryName(f"{_EPOCH_LOOP}.batch_progress.current.ready"),
    LibraryName(f"{_EPOCH_LOOP}.batch_progress.is_last_batch"),
    _called(f"{_EPOCH_LOOP}.batch_progress.reset_on_run", ()),
    # Loaders
    LibraryName(f"{_FIT_LOOP}._combined_loader"),
    LibraryName(f"{_FIT_LOOP}._data_fetcher"),
    LibraryName(f"{_FIT_LOOP}._should_reload_train_dl"),
    _called(f"{_EPOCH_LOOP}.val_loop.setup_data", ()),
    LibraryName(f"{_EPOCH_LOOP}.val_loop._combined_loader"),
    LibraryName(f"{_EPOCH_LOOP}.val_loop._last_val_dl_reload_epoch"),
    LibraryName(".utilities:CombinedLoader.__iter__", ()),
    LibraryName(".utilities:CombinedLoader.__next__", ()),
    LibraryName(".utilities:CombinedLoader.flattened"),
    _set_later(".utilities:CombinedLoader._iterator"),
    _set_later(".utilities.combined_loader:_MaxSizeCycle._consumed"),
    _set_later(".overrides.distributed:_DatasetSamplerWrapper._sampler"),
    LibraryName(f"{_FETCHER}.combined_loader"),
    _set_later(f"{_FETCHER}.fetched"),
    _set_later(f"{_FETCHER}.length"),
    _set_later(f"{_FETCHER}.prefetch_batches"),
    # Logged values and metrics
    _called("trainer._logger_connector.on_batch_start", ("batch",)),
    LibraryName("trainer._logger_connector.metrics"),
    LibraryName("trainer._logger_connector._callback_metrics"),
    LibraryName(f"{_EPOCH_LOOP}._results"),
    LibraryName(f"{_RESULTS}:_Metadata._sync"),
    LibraryName(f"{_RESULTS}:_Metadata.sync"),
    LibraryName(f"{_RESULTS}:_Metadata.metric_attribute"),
    _called(f"{_RESULTS}:_Sync", ("fn", "_should", "rank_zero_only")),
    LibraryName(f"{_RESULTS}:_Sync.should"),
    LibraryName(f"{_RESULTS}:_Sync.group"),
    _called(f"{_RESULTS}:_ResultMetric", ("metadata", "is_tensor")),
    _set_later(f"{_RESULTS}:_ResultMetric.meta"),
    _set_later(f"{_RESULTS}:_ResultMetric.has_reset"),
    LibraryName(f"{_RESULTS}:Metric.metric_state"),
    _set_later(f"{_RESULTS}:Metric._update_count"),
    _set_later(f"{_RESULTS}:Metric._computed"),
    LibraryName(f"{_RESULTS}:move_data_to_device"),
)

_TRAINER = ".trainer:Trainer"
_EVENT = ("args", "state", "control")

TRANSFORMERS_NAMES = (
    _passed_on(f"{_TRAINER}.train", ("resume_from_checkpoint", "trial")),
    LibraryName(f"{_TRAINER}._inner_training_loop"),
    LibraryName("trainer.is_fsdp_enabled"),
    LibraryName("trainer.is_fsdp_xla_enabled"),
    LibraryName("trainer.is_deepspeed_enabled"),
    # Steps
    _passed_on(f"{_TRAINER}.set_initial_training_values", ("args", "dataloader")),
    _called(f"{_TRAINER}.get_total_train_batch_size", ("args",)),
    LibraryName(f"{_TRAINER}.get_batch_samples"),
    LibraryName(f"{_TRAINER}.training_step"),
    LibraryName(f"{_TRAINER}.log"),
    LibraryName(".trainer:CallbackHandler.on_train_begin", _EVENT),
    LibraryName(".trainer:CallbackHandler.on_step_end", _EVENT),
    LibraryName(".trainer:CallbackHandler.on_epoch_end", _EVENT),
    LibraryName(".trainer:CallbackHandler.on_save", _EVENT),
    LibraryName(".trainer:CallbackHandler.on_train_end", _EVENT),
    LibraryName(".trainer:CallbackHandler.on_log", (*_EVENT, "logs")),
    # State
    LibraryName(f"{_TRAINER}._load_from_checkpoint"),
    LibraryName(f"{_TRAINER}._load_best_model", ()),
    LibraryName(".trainer:TRAINER_STATE_NAME"),
    LibraryName(".trainer_callback:ExportableState"),
    _called(".trainer_callback:TrainerState.compute_steps", ("args", "max_steps")),
    LibraryName(".trainer_callback:TrainerState.best_global_step"),
    LibraryName(".trainer_callback:TrainerState.stateful_callbacks"),
    LibraryName("trainer.current_flos"),
    _set_later(f"{_TRAINER}._globalstep_last_logged"),
    _set_later(f"{_TRAINER}._total_loss_scalar"),
    # Where the Trainer saves and loads by itself. The optional ones only show that a subclass has state of its own.
    _called(f"{_TRAINER}._save_checkpoint", ("model", "trial")),
    LibraryName(f"{_TRAINER}._load_optimizer_and_scheduler"),
    LibraryName(f"{_TRAINER}._load_rng_state"),
    LibraryName("trainer.model_wrapped"),
    LibraryName(f"{_TRAINER}._load_scaler", is_optional=True),
    LibraryName(f"{_TRAINER}._save", is_optional=True),
    LibraryName(f"{_TRAINER}._save_optimizer_and_scheduler", is_optional=True),
    LibraryName(f"{_TRAINER}._prepare_for_training", is_optional=True),
    LibraryName(f"{_TRAINER}._init_training_state", is_optional=True),
    LibraryName(f"{_TRAINER}._run_epoch", is_optional=True),
    # Version 4 lacks these. They affect only the figures that the Trainer logs.
    _set_later(f"{_TRAINER}._tr_loss", is_optional=True),
    _set_later(f"{_TRAINER}._initial_global_step", is_optional=True),
    _set_later(f"{_TRAINER}._initial_num_input_tokens_seen", is_optional=True),
    # Loaders
    LibraryName(f"{_TRAINER}.get_train_dataloader", ()),
    LibraryName(f"{_TRAINER}.get_resumed_dataloader", ("dataloader", "num_batches"), is_optional=True),
    LibraryName(".trainer:skip_first_batches"),
    _set_later(f"{_TRAINER}._eval_dataloaders"),
    LibraryName(".trainer_pt_utils:find_batch_size"),
    LibraryName(".trainer_utils:has_length"),
    LibraryName(".trainer:Accelerator.prepare_data_loader"),
    _called("accelerate.data_loader:DataLoaderShard.set_epoch", ("epoch",)),
    _set_later("accelerate.data_loader:DataLoaderShard.base_dataloader"),
    _set_later("accelerate.data_loader:DataLoaderShard.iteration"),
)

OF_ONE_PROCESS = ("_last_loaded_step",)
"""Attributes that a resume must not restore. By this one TRL knows that vLLM has the present weights."""


def first_problem(names: tuple[LibraryName, ...], package: str, trainer: Any) -> str:
    """Return why the installed `package` does not fit a table, with its version; empty if it fits."""
    for name in names:
        try:
            value = _look_up(name, package, trainer)
        except Exception:  # importing a module may raise anything
            if not name.is_optional:
                return f"{_library_of(name, package)} has no {dotted_path(name, package)}"
        else:
            if not _has_parameters(name, value):
                return f"in {_library_of(name, package)}, {dotted_path(name, package)} has other parameters"
    return ""


def owner_of(name: LibraryName, package: str, trainer: Any) -> tuple[Any, str]:
    """Return the object that has the last attribute of the path, and the name of that attribute."""
    module, _, attributes = name.path.rpartition(":")
    *steps, attribute = attributes.split(".")
    if module:
        return reduce(inspect.getattr_static, steps, import_module(module, package)), attribute
    return reduce(inspect.getattr_static, steps[1:], trainer), attribute


def with_version(package: str) -> str:
    """Return the name and version of a loaded package, for messages."""
    top = package.partition(".")[0]
    return f"{top} {getattr(sys.modules.get(top), '__version__', '(unknown version)')}"


def _look_up(name: LibraryName, package: str, trainer: Any) -> Any:
    owner, attribute = owner_of(name, package, trainer)
    if name.is_set_later and _is_named_by_method(owner, attribute):
        return None
    return inspect.getattr_static(owner, attribute)  # a property may fail before the fit


def _is_named_by_method(kind: type, attribute: str) -> bool:
    methods = [member for base in kind.__mro__ for member in vars(base).values() if inspect.isfunction(member)]
    codes = [getattr(inspect.unwrap(method), "__code__", method.__code__) for method in methods]
    return any(attribute in code.co_names for code in codes)


def _has_parameters(name: LibraryName, method: Any) -> bool:
    if name.parameters is None:
        return True
    if not callable(method):
        return False
    try:
        parameters = [*signature_of(method).parameters.values()]
    except ValueError:  # compiled code may have no signature
        return True
    if any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters):  # another tool has wrapped it
        return True
    if not isinstance(method, type):
        del parameters[:1]  # self
    parameters = [parameter for parameter in parameters if parameter.kind is not parameter.VAR_KEYWORD]
    first, further = parameters[: len(name.parameters)], parameters[len(name.parameters) :]
    if tuple(parameter.name for parameter in first) != name.parameters:
        return False
    if name.more == "with defaults":
        return all(parameter.default is not parameter.empty for parameter in further)
    return name.more == "any" or not further


def _library_of(name: LibraryName, package: str) -> str:
    is_of_other_library = ":" in name.path and not name.path.startswith(".")
    return with_version(name.path if is_of_other_library else package)


def dotted_path(name: LibraryName, package: str) -> str:
    """Return the path as messages show it."""
    path = name.path.replace(".:", ".").replace(":", ".")
    return package + path if path.startswith(".") else path
