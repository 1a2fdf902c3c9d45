"""`LaterReads`: the variables and attributes that a script may read, from where it stands, before it sets them.

Only those can matter to a resume. This is a compiler's analysis of live variables, on bytecode, with two assumptions:
a `for` loop has at least one round, and a name stands for all functions of the script that are called so.
"""

from __future__ import annotations

import dis
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import takewhile
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple

from hpctrain.base.own_modules import is_of_script

GRADIENTS = "<gradients>"
"""They count as a variable, which `zero_grad()` sets and `backward()` reads."""

_OVERWRITING = {
    *("clear", "reset", "load_state_dict", "seed", "manual_seed"),
    *("copy_", "fill_", "zero_", "normal_", "uniform_", "random_"),
}
_ACCESS = re.compile(r"(LOAD|STORE|DELETE)_(FAST(?!_AND)|NAME|GLOBAL|DEREF|ATTR|METHOD)")  # there may be two
_END = -1


class _Instruction(NamedTuple):
    offset: int
    accesses: list[tuple[str, bool]]  # names, and whether they are set
    successors: list[int]


class _Effect(NamedTuple):
    reads: frozenset[str] = frozenset()
    writes: frozenset[str] = frozenset()  # on every path
    writes_of_round: frozenset[str] = frozenset()  # on every path back to the start


def variable_name(code: CodeType, name: str) -> str:
    """Return "function:name" for a variable that no other function sees, and else the name."""
    return f"{code.co_name}:{name}" if name in code.co_varnames and name not in code.co_cellvars else name


def count_assignments(frame: FrameType, name: str) -> int:
    """Return how many places above the present one set a variable."""
    above = [step for step in _instructions(frame.f_code) if step.offset < frame.f_lasti]
    return sum((name, True) in step.accesses for step in above)


class LaterReads:
    """Names are those of `variable_name`, and `.name` for attributes.

    Attributes:
        live: all that may be read.
        dead_attributes: those that the script sets and reads, but will set first.
        namespaces: the globals of its functions.
    """

    def __init__(self, frames: Sequence[FrameType], *, has_rounds: bool) -> None:
        """`frames` begin with the innermost. `has_rounds`: False if that waits for an item that will not come."""
        self._functions: defaultdict[str, set[CodeType]] = defaultdict(set)
        self._effects: dict[str, _Effect] = {}
        self.namespaces = {id(frame.f_globals): frame.f_globals for frame in frames}
        for frame in frames:
            self._add_functions(frame.f_code)
        for function in [function for names in self.namespaces.values() for function in _functions_in(names)]:
            self._add_functions(function.__code__)
            self.namespaces[id(function.__globals__)] = function.__globals__

        self.live: set[str] = set()
        written: set[str] = set()
        in_each_round: set[str] = set()
        for frame in frames:
            steps = _instructions(frame.f_code)
            start = max(index for index, step in enumerate(steps) if step.offset <= frame.f_lasti)
            effect = self._follow(steps, start, steps[start].successors[0 if has_rounds else -1])
            self.live |= effect.reads - written
            written |= effect.writes
            in_each_round = in_each_round or {*effect.writes_of_round}

        # Libraries call the other functions, such as `forward`, at some point of a round.
        called_elsewhere = self._functions.keys() - self._effects.keys() - {frame.f_code.co_name for frame in frames}
        for name in called_elsewhere - {"__init__"}:
            self.live |= self._effect_of(name).reads - in_each_round - {GRADIENTS}
        codes = [code for codes in self._functions.values() for code in codes]
        accesses = {access for code in codes for step in _instructions(code) for access in step.accesses}
        both = {name for name, is_set in accesses if is_set and (name, False) in accesses}
        self.dead_attributes = {name for name in both - self.live if name.startswith(".")}

    def _add_functions(self, code: CodeType) -> None:
        self._functions[code.co_name].add(code)
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                self._add_functions(constant)

    def _effect_of(self, name: str) -> _Effect:
        """That of a call, without the function's own variables."""
        if name in self._functions and name not in self._effects:
            self._effects[name] = _Effect()  # for a recursive call
            effects = [self._follow(_instructions(code), _END, 0) for code in self._functions[name]]
            reads = frozenset(read for effect in effects for read in effect.reads if ":" not in read)
            writes = frozenset.intersection(*(effect.writes for effect in effects))
            self._effects[name] = _Effect(reads, frozenset(write for write in writes if ":" not in write))
        return self._effects.get(name, _Effect())

    def _follow(self, steps: list[_Instruction], start: int, first: int) -> _Effect:
        reads: set[str] = set()
        written_before = {first: frozenset[str]()}
        waiting = {first}
        while waiting - {_END}:
            index = min(waiting - {_END})
            waiting.remove(index)
            written = written_before[index]
            for name, is_set in steps[index].accesses:
                if is_set:
                    written |= {name}
                else:
                    call = self._effect_of(re.split("[.:]", name)[-1])
                    reads |= {name, *call.reads} - written
                    written |= call.writes
            for successor in steps[index].successors:
                common = written_before.get(successor, written) & written
                if common != written_before.get(successor):
                    written_before[successor] = common
                    waiting.add(successor)
        nothing = frozenset[str]()
        return _Effect(frozenset(reads), written_before.get(_END, nothing), written_before.get(start, nothing))


def _functions_in(namespace: dict[str, Any]) -> Iterator[FunctionType]:
    """Yield the script's functions, and the methods of its classes."""
    for value in [*namespace.values()]:
        members = vars(value).values() if issubclass(type(value), type) else [value]
        for member in members:
            if type(member) is FunctionType:
                function = vars(member).get("__wrapped__", member)
                if type(function) is FunctionType and is_of_script(str(function.__globals__.get("__name__"))):
                    yield function


@cache
def _instructions(code: CodeType) -> list[_Instruction]:
    parts = [part for part in dis.get_instructions(code) if part.opname != "EXTENDED_ARG"]
    steps = []
    for index, part in enumerate(parts):
        successors = [index + 1]
        if part.opname in ("RETURN_VALUE", "RETURN_CONST"):
            successors = [_END]
        elif part.opname in ("RAISE_VARARGS", "RERAISE"):
            successors = []
        elif part.opname == "GET_ITER" and parts[index + 1].opname == "FOR_ITER":
            successors = [index + 2]
        elif part.opcode in dis.hasjrel:
            target = next(number for number, other in enumerate(parts) if other.offset >= part.argval)
            successors = [target] if part.opname.startswith(("JUMP_FORWARD", "JUMP_BACKWARD")) else [index + 1, target]
        steps.append(_Instruction(part.offset, [*_accesses(code, part, parts[index + 1 : index + 32])], successors))
    return steps


def _accesses(code: CodeType, part: dis.Instruction, following: list[dis.Instruction]) -> Iterator[tuple[str, bool]]:
    names = part.argval if isinstance(part.argval, tuple) else [part.argval]
    method = following[0].argval if following and following[0].opname in ("LOAD_ATTR", "LOAD_METHOD") else ""
    for (action, kind), name in zip(_ACCESS.findall(part.opname), names, strict=False):
        if name in ("zero_grad", "backward", "forward_backward"):
            yield GRADIENTS, name == "zero_grad"
        spelled = f".{name}" if kind in ("ATTR", "METHOD") else variable_name(code, name)
        if action != "LOAD":
            yield spelled, True
        elif method in _OVERWRITING:  # but `mean.copy_(0.9 * mean + ...)` reads it
            statement = takewhile(lambda other: other.opname != "POP_TOP", following)
            yield spelled, all(other.argval != name for other in statement)
        elif method != "eval":
            yield spelled, False
