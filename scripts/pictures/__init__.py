"""The pictures of the manual: diagrams, from the product's code where it has the facts, and views of real runs."""

from pathlib import Path

IMAGES = Path(__file__).parents[2] / "docs" / "images"
