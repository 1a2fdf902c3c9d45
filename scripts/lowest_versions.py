"""Print the lowest version that setup.py allows of each package that users get, as constraints for pip."""

import ast
from pathlib import Path

setup = ast.parse((Path(__file__).parents[1] / "setup.py").read_text(encoding="utf-8"))
keywords = {node.arg: node.value for node in ast.walk(setup) if isinstance(node, ast.keyword)}
extras = ast.literal_eval(keywords["extras_require"])
del extras["dev"]
for requirements in (ast.literal_eval(keywords["install_requires"]), *extras.values()):
    for requirement in requirements:
        name, lowest = requirement.split(">=")
        print(f"{name}=={lowest}")
