"""Every setting declares its facts, and they fit together."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from pydantic import Field, TypeAdapter

from hpctrain.errors import SettingsError
from hpctrain.job.describe import facts_of, setting_facts, settings, with_effect, with_trait
from hpctrain.job.load import load_job
from hpctrain.job.run_settings import script_settings
from hpctrain.job.sections.facts import Effect, SafeValues, Trait, declared_facts
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.job.unused import REPLACES, USED_WITH, notes_on_unused

PACKAGE = Path(__file__).parents[3] / "hpctrain"
FIELDS = {f"{section}.{key}": field for section, key, field in settings()}


def test_every_setting_says_what_it_changes() -> None:
    assert {name for effect in Effect for name in with_effect(effect)} == {*FIELDS, "data.earlier_readers"}


def test_a_field_without_facts_is_an_error() -> None:
    with pytest.raises(TypeError, match=r"data\.new does not say what it changes"):
        declared_facts("data.new", Field(0, description="a plain field"))


def test_every_setting_is_read() -> None:
    """By its name alone, so a setting that has the name of another attribute always passes."""
    code = "\n".join(file.read_text() for file in PACKAGE.rglob("*.py"))
    attributes = {*re.findall(r"\.(\w+)", code)}
    unread = [f"{section}.{key}" for section, key, _ in settings() if key not in attributes]
    assert not [
        name for name in unread if "optimizer.name" not in USED_WITH.get(name, {})
    ]  # `optim/build.py` has those


def test_facts_name_settings_and_values_that_exist() -> None:
    assert {*REPLACES.values()} <= {*FIELDS}
    named = [pair for conditions in USED_WITH.values() for pair in conditions.items()]
    named += [(name, f.privacy.values) for name, f in setting_facts().items() if isinstance(f.privacy, SafeValues)]
    for name, values in named:
        adapter = TypeAdapter(FIELDS[name].annotation)
        for value in values[:1] if isinstance(values, range) else values:
            assert adapter.validate_python(value, strict=True) == value, name


@pytest.mark.parametrize(
    ("effect", "section"), [(Effect.LOSS, "training."), (Effect.DATA, "data."), (Effect.INPUTS, "data.")]
)
def test_an_effect_is_in_the_section_in_which_it_is_looked_for(effect: Effect, section: str) -> None:
    assert all(name.startswith(section) for name in with_effect(effect))


def test_the_effects_in_data_tell_whether_validation_changes() -> None:
    effects = {facts.effect for name, facts in setting_facts().items() if name.startswith("data.")}
    assert effects == {Effect.NOTHING, Effect.DATA, Effect.INPUTS}


def test_traits_of_a_changed_value_belong_to_changeable_settings() -> None:
    assert {*with_trait(Trait.SAME_PREDICTIONS), *with_trait(Trait.OTHER_OUTPUTS)} <= {*with_trait(Trait.CHANGEABLE)}


def test_only_exact_strategies_are_safe_with_privacy() -> None:
    safe = setting_facts()["parallel.strategy"].privacy
    assert isinstance(safe, SafeValues)
    assert {*safe.values} == {name for name, facts in STRATEGY_FACTS.items() if facts.is_exact}


def test_an_entry_of_a_table_has_the_facts_of_its_setting() -> None:
    assert facts_of("task.options.net.width") is setting_facts()["task.options"]
    assert facts_of("task") is facts_of("task.width") is None


def test_a_setting_of_an_optimizer_names_those_that_use_it() -> None:
    (note,) = notes_on_unused(load_job(None, ["optimizer.name=sgd", "optimizer.alpha=0.5"]))
    assert note.startswith("optimizer.alpha only works with optimizer.name=rmsprop")


def test_a_script_is_told_which_settings_it_takes() -> None:
    with pytest.raises(
        SettingsError, match=r"run\.stage only works in jobs.* takes data\.changed, training\.max_steps"
    ):
        script_settings(["run.stage=node"])
    with pytest.raises(SettingsError, match=r"did you mean comm\.stall_seconds"):
        script_settings(["comm.stall_second=1"])


def test_the_settings_load_no_array_library() -> None:
    code = "import sys, hpctrain.job.load, hpctrain.optim; print({'numpy', 'torch', 'mpi4py'} & {*sys.modules})"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "set()\n"
