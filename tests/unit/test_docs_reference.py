"""What is generated from the code agrees with it."""

import inspect
import re
import runpy
import sys
from pathlib import Path

import pytest
import yaml

import hpctrain
from hpctrain.collectives.all_reduce import ALGORITHMS
from hpctrain.job import loop_settings
from hpctrain.job.settings import Parallel
from hpctrain.job.strategies import STRATEGY_FACTS

ROOT = Path(__file__).parents[2]
REFERENCE = runpy.run_path(str(ROOT / "scripts" / "make_reference.py"))


@pytest.mark.parametrize("name", REFERENCE["PAGES"])
def test_a_page_is_current(name):
    kept, made = (ROOT / "docs" / "reference" / name).read_text(), REFERENCE["page"](name)
    if name == "commands.md" and sys.version_info >= (3, 12):  # whose argparse has another layout
        kept, made = (set(re.findall(r"\w+", text)) for text in (kept, made))
    assert kept == made, "run make docs"


def test_help_of_distribute_lists_its_keywords():
    of_other_sections = {*loop_settings._OF_TRAINING, *loop_settings._OF_COMM, *loop_settings._UNBOUNDED, "seed"}
    named_arguments = inspect.signature(hpctrain.distribute).parameters.keys()
    accepted = (Parallel.model_fields.keys() | of_other_sections) - named_arguments
    listed = set()
    for item in re.findall(r"^- .*(?:\n  .*)*", inspect.getdoc(hpctrain.distribute), re.MULTILINE):
        listed.update(re.findall(r"`(\w+)`", item))
    assert listed == accepted


def test_help_names_every_strategy_and_every_all_reduce():
    assert [name for name in STRATEGY_FACTS if f'"{name}"' not in hpctrain.distribute.__doc__] == []
    assert [name for name in ALGORITHMS if f'"{name}"' not in hpctrain.Group.all_reduce.__doc__] == []


def test_the_citation_is_of_this_version():
    assert yaml.safe_load((ROOT / "CITATION.cff").read_text())["version"] == hpctrain.__version__
