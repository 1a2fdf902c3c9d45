"""The batches of a task reach the device and the dtype of its model."""

import pytest
import torch

from hpctrain.train.tasks.torch_task_engine import on_device


@pytest.mark.torchscript
@pytest.mark.parametrize(("device", "dtype"), [("cpu", torch.float64), ("meta", torch.float32)])
def test_graphs_inside_a_batch_get_device_and_dtype(device, dtype):
    from torch_geometric.data import Batch, Data

    graphs = Batch.from_data_list([Data(x=torch.ones(2, 3), edge_index=torch.tensor([[0], [1]]))] * 2)
    moved, name = on_device((graphs, "name"), torch.device(device), in_float64=dtype == torch.float64)
    assert (moved.x.device.type, moved.x.dtype, moved.edge_index.dtype, name) == (device, dtype, torch.int64, "name")
