"""With this folder on PYTHONPATH, `import cupy` gives each Python process the real wheel, on the host."""

import importlib
import os
import sys
from importlib.machinery import PathFinder, SourceFileLoader

WITHOUT_GPU = __file__.rsplit(os.sep, 3)[0]


class _OnHost(SourceFileLoader):
    def exec_module(self, module):
        os.environ["CUPY_ACCELERATORS"] = ""
        importlib.import_module("cupy_on_host.cuda_api").install()
        libraries = importlib.import_module("cupy_backends.cuda.libs")
        libraries.cublas = sys.modules[f"{libraries.__name__}.cublas"] = importlib.import_module("cupy_on_host.blas")
        libraries.curand = sys.modules[f"{libraries.__name__}.curand"] = importlib.import_module("cupy_on_host.rand")
        super().exec_module(module)
        compiler = importlib.import_module("cupy_on_host.compiler")
        module.cuda.compiler._compile_module_with_cache = compiler.compile_module
        importlib.import_module("cupy_on_host.masks").install()


class _Finder:
    def find_spec(self, name, *_):
        if name == "cupy_on_host":  # without the stand-in for CuPy that lies beside it
            return PathFinder.find_spec(name, [WITHOUT_GPU])
        if name == "cupy" and (spec := PathFinder.find_spec(name, [WHEEL])):
            spec.loader = _OnHost(name, spec.origin)
            return spec
        return None


WHEEL = os.path.join(sys.prefix, "cupy-wheel")
sys.path.append(WHEEL)
sys.meta_path.insert(0, _Finder())
