"""Forecasts beside published measurements of real clusters."""
