"""A preview shows ids as the model gets them."""

from support.id_models import write_sites

from hpctrain.job.load import load_job
from hpctrain.preview.content import preview_of


def test_ids_are_shown_as_integers(tmp_path):
    write_sites(tmp_path / "sites.npz")
    data = "data.source=npy", f"data.path={tmp_path / 'sites.npz'}"
    preview = preview_of(load_job(None, [*data, "model.engine=numpy", "model.factory=support.id_models:network"]))
    assert "int64 [3]" in str(preview.draws[0][0])
