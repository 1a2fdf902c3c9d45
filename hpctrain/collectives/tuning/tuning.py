"""`Tuning`: the tables of a job, and the choice of the most similar one for a group."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from hpctrain.collectives.tuning.file import packaged_tables
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.table import TuningTable, family
from hpctrain.collectives.tuning.thresholds import Thresholds


@dataclass(frozen=True)
class Tuning:
    """The tables from which the groups of a job choose algorithms. The same on all ranks.

    Attributes:
        tables: from the site's own file. They are used before the rule of "auto", and before the packaged tables.
        crowded: whether the job has more ranks than cores on some node.
        processor: name of the processor of rank 0.
    """

    tables: tuple[TuningTable, ...] = ()
    crowded: bool = False
    processor: str = ""

    def thresholds(
        self, library: str, shape: Shape, allowed: Collection[str], otherwise: str, rule: Thresholds | None = None
    ) -> Thresholds:
        """The sizes up to which each of the `allowed` algorithms is used, if `library` carries the messages.

        They come from the nearest table, scaled to the shape; sizes beyond its range come from the next table.
        `otherwise` is used if no table has an allowed algorithm. A `rule` replaces all tables of the package.
        """

        def choice_of(table: TuningTable) -> Thresholds:
            if rule is not None and self._is_packaged(table):
                return rule
            return table.for_shape(shape).thresholds

        nearest, *others = self.by_nearness(library, shape, has_native="native" in allowed)
        if rule is not None and self._is_packaged(nearest):
            return rule
        # The best algorithm inside a node does not depend on the links between nodes, and vice versa.
        further = [table for table in others if (table.shape.num_nodes > 1) == (nearest.shape.num_nodes > 1)]
        thresholds, smallest, largest = choice_of(nearest), nearest.sizes[0], nearest.sizes[-1]
        for table in further:
            if table.sizes[-1] > largest:
                thresholds, largest = thresholds.then(largest, choice_of(table)), table.sizes[-1]
            if table.sizes[0] < smallest:
                thresholds, smallest = choice_of(table).then(smallest - 1, thresholds), table.sizes[0]
        return thresholds.only(allowed, otherwise)

    def by_nearness(self, library: str, shape: Shape, has_native: bool) -> list[TuningTable]:
        """All tables, the most similar one first.

        They are compared by: one node or several; the family of the library (then, whether it has native collectives);
        the site's tables before those of the package; more ranks than cores or not; octaves between the numbers of
        nodes and ranks; and words in the names of the processors. If tables are equal, the first one wins.
        """

        def unlikeness(table: TuningTable) -> tuple[bool | float, ...]:
            other_kind, other_crowd, octaves = shape.distance(table.shape)
            other_family = table.family != family(library)
            other_native = ("native" in table.seconds) != has_native
            packaged = self._is_packaged(table)
            other_words = len(set(self.processor.split()) ^ set(table.processor.split()))
            return other_kind, other_family, other_native, packaged, other_crowd, octaves, other_words

        return sorted((*self.tables, *packaged_tables()), key=unlikeness)

    def _is_packaged(self, table: TuningTable) -> bool:
        return not any(table is own for own in self.tables)
