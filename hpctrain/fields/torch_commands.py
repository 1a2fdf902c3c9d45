"""`FieldCommands`: forecasts of fields have scores by lead, and are written as Zarr or netCDF."""

from __future__ import annotations

from hpctrain.errors import InputError
from hpctrain.fields.forecast_store import ENDINGS, ForecastStore
from hpctrain.fields.torch_evaluation import MAPS, evaluate_fields
from hpctrain.fields.torch_prediction import write_forecasts
from hpctrain.inference.evaluation import Evaluation
from hpctrain.inference.kind_commands import KindCommands


class FieldCommands(KindCommands):
    """See `KindCommands`."""

    options = ("lead_steps", "starts")
    pictures = ("", MAPS)

    def evaluate(self, data_name: str) -> Evaluation:
        """See `evaluate_fields`."""
        return evaluate_fields(self.run, self.given, data_name)

    def begun_step(self) -> int | None:
        """Raises InputError for an --out with another ending."""
        store = self._store()
        return self.run.world.ranks.once(lambda: store.begun_step(self.given.checkpoint))

    def predict(self) -> int:
        """See `write_forecasts`."""
        return write_forecasts(self.run, self.given, self._store())

    def _store(self) -> ForecastStore:
        out = self.given.out
        if out.suffix not in ENDINGS:
            raise InputError(f"--out is {out}, but forecasts of fields need a name that ends with .zarr or .nc")
        return ForecastStore(out.expanduser())
