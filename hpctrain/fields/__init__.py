"""Forecasts of gridded fields: `task.kind="field_forecast"`, on xarray.

- Each file is opened alone. `open_mfdataset` needs dask, and fills other grids and missing times with NaN instead of
  refusing them.
- xarray decodes only coordinates, and leaves values to `data/sources/netcdf.py`.
- The climatology is fitted to the means of bins, so values may be missing anywhere.
- The roll-out is the model's forward pass. In `Task.step`, ranks could not divide its rows.
- Windows near the end of a series mask their missing leads. Dropping them when the roll-out grows would change the
  meaning of a step number.
- All ranks write Zarr, and rank 0 converts it to netCDF, whose parallel library must be compiled.
"""
