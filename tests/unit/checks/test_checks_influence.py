"""The source shows whether a variable only serves reports."""

import sys
from types import ModuleType

import pytest

from hpctrain.checks.resume.influence import Influence
from hpctrain.checks.resume.source_names import SourceNames, without_large_packages

REPORTED = [
    "n += 1; table.writerow([n])",
    "n += x.size(0); rate = n / (time.time() - t); print(f'{rate} {evaluate(model)}')",
    "n.append(loss.item())\nif len(n) > 9: n.pop(0)\nlog.info('%f', np.mean(n))",
    "if not n: print(model(x).shape); n = True",
    "for name, a in n.items(): writer.add_scalar(name, a.std())\nregister(name)",
    "def show(values): print(sum(values))\nshow(n)",
    "class A(B):\n def on_step(self):\n  if n: return\n  print(1)",
    "class A:\n @property\n def avg(self): return n / 2\nprint(a.avg)",
    "run.step(loss=loss, rate=n)",
]
USED = [
    "loss = n * error; loss.backward()",
    "if n % 4 == 0: optimizer.step()",
    "if n > 3: break",
    "n and optimizer.step()",
    "print(train(n))",
    "for group in optimizer.param_groups: group['lr'] = n",
    "group = optimizer.param_groups[0]; group.update(lr=n)",
    "for p in model.parameters(): p -= n * p.grad",
    "for f in n: f.step()",
    "layer.p = n",
    "a, b = n; train(b)",
    "def rate(step): return n\nLambdaLR(optimizer, rate)",
    "def log(value): scheduler.step(value)\nlog(n)",
    "class A(B):\n def loss(self): return n",
    "class A(B):\n def on_step(self):\n  if n: return\n  freeze()",
    "class A:\n def update(self, value): self.optimizer.step()\na = A(); a.update(n)",
    "class A:\n def mean(self): return n\ntrain(a.mean())",
]


@pytest.mark.parametrize("source", REPORTED + USED)
def test_a_variable_is_only_reported_unless_it_can_reach_the_training(tmp_path, source):
    (tmp_path / "script.py").write_text(source)
    assert Influence([str(tmp_path / "script.py")]).is_only_reported("n") == (source in REPORTED)


@pytest.mark.parametrize(
    ("classes", "is_only_reported"), [(["Meter"], True), (["Subclass", "Data"], False), ([], False)]
)
def test_an_attribute_is_not_that_of_another_class(tmp_path, classes, is_only_reported):
    source = "class Data:\n def __len__(self): return self.n\nclass Meter:\n def show(self): print(self.n)"
    (tmp_path / "script.py").write_text(source)
    assert Influence([str(tmp_path / "script.py")]).is_only_reported(".n", classes) == is_only_reported


@pytest.mark.parametrize(
    ("source", "function", "is_only_reported"),
    [
        ("def main(): n = 0; n = n + 1; print(n)\ndef data(n): make(n)", "main", True),
        ("def main(): n = 0; print(n)\nmake(n)", "main", True),
        ("n = n + 1; print(n)\ndef data(n): make(n)", "", True),
        ("def main(n): x = n / 2; print(x)\ndef data(x): make(x)", "main", True),
        ("def main(n): data(n)\ndef data(n): make(n)", "main", False),
        ("def count(n): return n\ndef main(): n = count(0); make(n)", "count", False),
        ("def add(n, x): x.append(n)\ndef main(): x = []; add(0, x); make(x)", "add", False),
        ("def main(): global n; n = 1; make(n)", "", False),
        ("def main(n): make(n); print([n for _ in x])", "", False),
        ("def main(n):\n def inner(): make(n)", "", False),
        ("def main(n=n): make(n)", "", False),
    ],
)
def test_a_variable_is_not_that_of_another_function(tmp_path, source, function, is_only_reported):
    (tmp_path / "script.py").write_text(source)
    assert Influence([str(tmp_path / "script.py")]).is_only_reported("n", (), function) == is_only_reported


def test_a_large_package_is_not_analysed(tmp_path, monkeypatch):
    names = {"framework.a", "framework.b", "project"}
    for name in names:
        (tmp_path / name).write_text("#" * 300_000)
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
        sys.modules[name].__file__ = str(tmp_path / name)
    assert without_large_packages(names) == {"project"}


def test_a_data_set_may_fill_its_cache_with_setdefault(tmp_path):
    (tmp_path / "script.py").write_text(
        "class Data:\n def __getitem__(self, i): return self.kept.setdefault(i, load(i))"
    )
    assert SourceNames(str(tmp_path / "script.py")).caches == {".kept"}
