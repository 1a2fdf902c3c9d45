"""Print the lowest version that setup.py allows of each package that users get, as constraints for pip."""

import ast
from pathlib import Path

FOR_DEVELOPERS = ("test-core", "test", "test-slow", "check", "dev", "benchmarks")


def user_requirements() -> list[str]:
    setup = ast.parse((Path(__file__).parents[1] / "setup.py").read_text(encoding="utf-8"))
    keywords = {node.arg: node.value for node in ast.walk(setup) if isinstance(node, ast.keyword)}
    requirements = ast.literal_eval(keywords["install_requires"])
    for extra, packages in ast.literal_eval(keywords["extras_require"]).items():
        if extra not in FOR_DEVELOPERS:
            requirements += packages
    return [requirement.partition(";")[0] for requirement in requirements]


def lowest_versions() -> dict[str, tuple[int, ...]]:
    """The lowest releases with which all extras can be installed together."""
    lowest = {}
    for requirement in user_requirements():
        name, floor = requirement.split(">=")
        release = tuple(map(int, floor.removesuffix("a0").split(".")))  # only vendors have torch's alpha builds
        lowest[name] = max(release, lowest.get(name, ()))
    return lowest


if __name__ == "__main__":
    for name, release in lowest_versions().items():
        print(f"{name}=={'.'.join(map(str, release))}")
