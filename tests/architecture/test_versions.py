"""The requirements, the pins and the checks at run time agree on the supported versions."""

from __future__ import annotations

import re
import runpy
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
SCRIPT = runpy.run_path(str(ROOT / "scripts/lowest_versions.py"))


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("torch", "2.8.0a0+5228986c39.nv25.6"),
        ("torch", "2.10.0a0+git1"),
        ("numpy", "1.26.4"),
        ("transformers", "4.57.0"),
    ],
)
def test_the_requirements_accept_what_vendors_install(name: str, version: str) -> None:
    needs = [need for need in map(Requirement, SCRIPT["user_requirements"]()) if need.name == name]
    assert needs
    assert [need for need in needs if not need.specifier.contains(version, prereleases=True)] == []


def test_every_requirement_of_users_has_a_lowest_version() -> None:
    assert {*SCRIPT["lowest_versions"]()} == {need.partition(">=")[0] for need in SCRIPT["user_requirements"]()}


def test_installed_pins_accept_every_supported_python() -> None:
    """`make check-pins` also finds missing wheels, but needs the package index."""
    pythons = re.findall(r"^PINNED_PYTHONS := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)[0].split()
    assert f'python_requires=">={pythons[-1]}"' in (ROOT / "setup.py").read_text()
    installed = {canonicalize_name(package.name): package.metadata for package in metadata.distributions()}
    is_accepted = {}
    for pin in map(Requirement, re.findall(r"^\w.*", (ROOT / "constraints.txt").read_text(), re.MULTILINE)):
        fields = installed.get(canonicalize_name(pin.name))
        if fields is None or fields["Version"] not in pin.specifier:
            continue
        for python in pythons:
            if pin.marker is None or pin.marker.evaluate({"python_version": python}):
                is_accepted[pin.name, python] = python in SpecifierSet(fields.get("Requires-Python", ""))
    assert is_accepted
    assert [pair for pair in is_accepted if not is_accepted[pair]] == []


def test_the_preferred_python_has_pins() -> None:
    preferred = (ROOT / ".python-version").read_text().strip()
    assert preferred in re.findall(r"^PINNED_PYTHONS := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)[0].split()


@pytest.mark.parametrize("selection", ["unit.txt", "parallel.txt"])
def test_the_selections_for_other_versions_name_existing_tests(selection: str) -> None:
    for line in (ROOT / "tests/versions" / selection).read_text().splitlines():
        path, _, test = line.partition("::")
        assert (ROOT / path).exists()
        assert not test or f"def {test.partition('[')[0]}(" in (ROOT / path).read_text(), line
