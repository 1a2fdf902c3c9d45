"""Every test asserts something that can be false, and the search for others finds them."""

from __future__ import annotations

from pathlib import Path

import pytest

from assertions import Suite


@pytest.fixture(scope="module")
def suite(repository: Path) -> Suite:
    tests = repository / "tests"
    sources = {path.relative_to(tests): path.read_text() for path in tests.rglob("*.py")}
    assert Path("architecture/test_assertions.py") in sources
    return Suite(sources)


def test_every_test_asserts_something(suite: Suite) -> None:
    found = "\n".join(suite.tests_without_assertion())
    assert not found, f"Assert on the result; for a check without one, also on the nearest input it refuses:\n{found}"


def test_every_assertion_can_fail(suite: Suite) -> None:
    found = "\n".join(suite.checks_that_cannot_fail())
    assert not found, f"These pass whatever the code does:\n{found}"


def suite_with(body: str) -> Suite:
    header = "from support.shared import judge as far, idle\nfrom near import judge\ndef again(): again()\n"
    sources = {
        "support/shared.py": "def judge(): inner()\ndef inner(): assert found\ndef idle(): pass",
        "unit/near.py": "def judge(): np.testing.assert_equal(found, 1)",
        "unit/conftest.py": "def equals_torch():\n    def check(): assert found\n    return check",
        "unit/test_it.py": f"{header}def test_it(equals_torch):\n    {body}",
    }
    return Suite({Path(name): source for name, source in sources.items()})


@pytest.mark.parametrize("body", ["train()", "idle()", "again()", "inner()"])
def test_a_test_without_assertion_is_found(body: str) -> None:
    assert list(suite_with(body).tests_without_assertion()) == ["unit/test_it.py:4: test_it"]


@pytest.mark.parametrize(
    "body",
    [
        "assert True",
        "assert (a == b, 'differ')",
        "assert a == b or 'differ'",
        "assert (a == 1 for a in found)",
        "assert [a == 1 for a in found]",
        "assert len(found) >= 0",
        "assert model.weight == model.weight",
        "assert np.allclose(a, a)",
        "np.testing.assert_allclose(a, a)",
        "torch.allclose(a, b)",
        "pytest.raises(ValueError)",
    ],
)
def test_a_check_that_cannot_fail_is_found(body: str) -> None:
    assert list(suite_with(body).checks_that_cannot_fail()) == [f"unit/test_it.py:5: {body}"]


@pytest.mark.parametrize(
    "body",
    ["assert draw() == draw()", "with pytest.raises(ValueError): train()", "judge()", "far()", "equals_torch(layer)"],
)
def test_a_real_assertion_passes(body: str) -> None:
    suite = suite_with(body)
    assert [*suite.tests_without_assertion(), *suite.checks_that_cannot_fail()] == []
