"""`PublicNamesMeta`: keeps the internal methods of a public class out of `help()`."""

from __future__ import annotations

from abc import ABCMeta


class PublicNamesMeta(ABCMeta):
    """Of the names that hpctrain defines in a class, `dir(cls)` and thus `help(cls)` list only its `_public_names`.

    The other names cannot get an underscore, because releases have offered them. They work as before, also in a
    subclass that overrides them. The reference shows the same names, in the order of `_public_names`.

    It derives from ABCMeta, so that a subclass may also derive from an abstract class.
    """

    _public_names: tuple[str, ...]

    def __dir__(cls) -> list[str]:
        of_package = [base for base in cls.__mro__ if base.__module__.startswith("hpctrain.")]
        defined = {name for base in of_package for name in vars(base) if not name.startswith("_")}
        internal = defined - set(cls._public_names)
        return [name for name in super().__dir__() if name not in internal]
