"""Renames an attribute in a loaded library, as a later version might. The library itself goes on working."""

import inspect


def rename(kinds, old, set_attribute=setattr, delete_attribute=delattr):
    """Rename the attribute in these classes and in the code of their methods."""
    new = f"{old}_renamed"
    for kind in kinds:
        for member in [*vars(kind).values()]:
            function = member.fget if isinstance(member, property) else member
            if inspect.isfunction(function):
                function = inspect.unwrap(function)
                code = getattr(function, "__code__", None)
                if code and old in code.co_names:
                    names = tuple(new if name == old else name for name in code.co_names)
                    set_attribute(function, "__code__", code.replace(co_names=names))
        if old in vars(kind):
            setattr(kind, new, vars(kind)[old])
            delete_attribute(kind, old)
