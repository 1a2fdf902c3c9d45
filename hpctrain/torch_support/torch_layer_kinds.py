"""The base classes of torch's families of layers. Their names are private, so they are found from public layers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import nn

__all__ = ["BatchNormBase", "ConvBase", "DropoutBase", "NormBase"]


def _common_base(first: type, second: type) -> type:
    return next(base for base in first.__mro__ if issubclass(second, base))


if TYPE_CHECKING:
    from torch.nn.modules.batchnorm import _BatchNorm as BatchNormBase
    from torch.nn.modules.batchnorm import _NormBase as NormBase
    from torch.nn.modules.conv import _ConvNd as ConvBase
    from torch.nn.modules.dropout import _DropoutNd as DropoutBase
else:
    BatchNormBase = _common_base(nn.BatchNorm1d, nn.SyncBatchNorm)
    NormBase = _common_base(nn.BatchNorm1d, nn.InstanceNorm1d)
    ConvBase = _common_base(nn.Conv1d, nn.ConvTranspose2d)
    DropoutBase = _common_base(nn.Dropout, nn.AlphaDropout)
