"""`PartWriter`: gives all parts of a folder one schema, because readers take that of the first part for all."""

from __future__ import annotations

from functools import reduce
from typing import Any

import pyarrow as pa

from hpctrain.inference.folder import PredictionFolder
from hpctrain.inference.pyarrow_schema import conform, merge_schemas
from hpctrain.layout.rank_group import RankGroup


class PartWriter:
    """All ranks create one, and call each method. Errors are raised on all.

    The ranks agree on the schema before each write, so that types which do not fit stop the job at once. Parts that
    were written with a narrower one are written again at the end. A kill loses nothing: the next start finds them.

    Attributes:
        schema: holds all parts so far, also those of earlier starts.
    """

    def __init__(self, folder: PredictionFolder, ranks: RankGroup) -> None:
        self._folder, self._ranks = folder, ranks
        self.schema = pa.schema([])
        self._parts: list[tuple[Any, list[range]]] = []  # those that this rank looks after, with their schema

        def read_schemas() -> Any:
            for rows in existing[ranks.rank :: ranks.size]:
                self._remember(rows, folder.read_schema(rows))
            return reduce(merge_schemas, [schema for schema, _ in self._parts], self.schema)

        existing = ranks.once(folder.parts)
        self._widen(ranks.each(read_schemas))

    def write(self, rows: range, table: Any) -> None:
        """`table` is None on a rank that has nothing to write."""

        def write_part() -> None:
            if table is not None:
                self._folder.write(rows, conform(table, self.schema))
                self._remember(rows, self.schema)

        self._widen(self.schema if table is None else table.schema)
        self._ranks.each(write_part)

    def finish(self) -> None:
        """Give the earlier parts the final schema, and mark the folder as complete."""

        def rewrite_parts() -> None:
            for schema, parts in self._parts:
                for rows in parts if schema != self.schema else ():
                    self._folder.write(rows, conform(self._folder.read(rows), self.schema))

        self._ranks.each(rewrite_parts)
        self._ranks.once(self._folder.finish)

    def _remember(self, rows: range, schema: Any) -> None:
        if not self._parts or self._parts[-1][0] != schema:
            self._parts.append((schema, []))
        self._parts[-1][1].append(rows)

    def _widen(self, local_schema: Any) -> None:
        is_known = local_schema.equals(self.schema, check_metadata=True)
        schemas = self._ranks.gather(None if is_known else local_schema)
        self.schema = self._ranks.each(lambda: reduce(merge_schemas, filter(None, schemas), self.schema))
