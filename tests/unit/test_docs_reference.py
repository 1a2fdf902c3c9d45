"""What is generated from the code agrees with it."""

import re
import runpy
import sys
from pathlib import Path

import pytest
import yaml

import hpctrain

ROOT = Path(__file__).parents[2]
REFERENCE = runpy.run_path(str(ROOT / "scripts" / "make_reference.py"))


@pytest.mark.parametrize("name", REFERENCE["PAGES"])
def test_a_page_is_current(name):
    kept, made = (ROOT / "docs" / "reference" / name).read_text(), REFERENCE["page"](name)
    if name == "commands.md" and sys.version_info >= (3, 12):  # whose argparse has another layout
        kept, made = (set(re.findall(r"\w+", text)) for text in (kept, made))
    assert kept == made, "run make docs"


def test_the_citation_is_of_this_version():
    assert yaml.safe_load((ROOT / "CITATION.cff").read_text())["version"] == hpctrain.__version__
