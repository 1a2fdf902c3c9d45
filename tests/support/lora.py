"""LoRA with the structure and the names of peft, for tests that run without it."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from torch import Tensor, nn


class LoraLinear(nn.Module):
    def __init__(self, base_layer: nn.Linear, dropout: float) -> None:
        super().__init__()
        self.base_layer = base_layer
        self.lora_dropout = nn.ModuleDict({"default": nn.Dropout(dropout)})
        self.lora_A = nn.ModuleDict({"default": nn.Linear(base_layer.in_features, 2, bias=False)})
        self.lora_B = nn.ModuleDict({"default": nn.Linear(2, base_layer.out_features, bias=False)})
        self.lora_variant: dict[str, object] = {}
        nn.init.zeros_(self.lora_B["default"].weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.base_layer(x) + self.lora_B["default"](self.lora_A["default"](self.lora_dropout["default"](x))) * 2


class ModulesToSaveWrapper(nn.Module):
    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.original_module = module
        self.modules_to_save = nn.ModuleDict({"default": deepcopy(module).requires_grad_(True)})

    def forward(self, x: Tensor) -> Tensor:
        return self.modules_to_save["default"](x)


class LoraModel(nn.Module):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model.requires_grad_(False)

    def inject_adapter(self, name: str, layer: nn.Module) -> None:
        self.model.set_submodule(name, layer)

    def forward(self, x: Tensor) -> Tensor:
        return self.model(x)


class PeftModel(nn.Module):
    """`target_modules` and `modules_to_save` are ends of names."""

    def __init__(
        self, model: nn.Module, target_modules: Sequence[str], modules_to_save: Sequence[str] = (), dropout: float = 0.0
    ) -> None:
        super().__init__()
        self.base_model = LoraModel(model)
        for name, layer in [*model.named_modules()]:
            if name.endswith(tuple(modules_to_save)):
                self.base_model.inject_adapter(name, ModulesToSaveWrapper(layer))
            elif name.endswith(tuple(target_modules)):
                self.base_model.inject_adapter(name, LoraLinear(layer, dropout))

    def get_base_model(self) -> nn.Module:
        return self.base_model.model

    @property
    def tp_plan(self) -> Any:
        return self.get_base_model().tp_plan

    def forward(self, x: Tensor) -> Tensor:
        return self.base_model(x)
