"""The types that hold the columns of several tables. A batch shows only some of them: its lists may all be empty."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any

import pyarrow as pa
from pyarrow.parquet import read_schema, write_table

from hpctrain.inference.columns import column_error

_EMPTY_DICTS = pa.map_(pa.string(), pa.null())  # Parquet has no struct without fields
# Arrow would also merge texts with bytes, and decimals with real numbers.
_FAMILIES = (
    lambda kind: pa.types.is_integer(kind) or pa.types.is_floating(kind),
    lambda kind: pa.types.is_string(kind) or pa.types.is_large_string(kind),
    lambda kind: pa.types.is_binary(kind) or pa.types.is_large_binary(kind),
    pa.types.is_timestamp,
    pa.types.is_duration,
    pa.types.is_decimal,
    pa.types.is_dictionary,
)


def join_tables(tables: Sequence[Any]) -> Any:
    """One table with all rows, whose types are those that Parquet returns. Raises ModelError."""
    schema = reduce(merge_schemas, [table.schema for table in tables])
    schema = pa.schema([field.with_type(_stored_type(field.name, field.type)) for field in schema])
    return pa.concat_tables([conform(table, schema) for table in tables])


def merge_schemas(first: Any, second: Any) -> Any:
    """The columns of both, with types that hold the values of both. Raises ModelError."""
    if first == second:
        return second
    fields = {field.name: field for field in first}
    for field in second:
        kind = _common_type(field.name, fields.get(field.name, field).type, field.type)
        fields[field.name] = field.with_type(kind)
    return pa.schema(fields.values())


def conform(table: Any, schema: Any) -> Any:
    """The table with a wider schema; columns that it lacks are null. Raises ModelError if a value would change."""
    columns = []
    names = {*table.column_names}
    for field in schema:
        column = table[field.name] if field.name in names else pa.nulls(len(table), field.type)
        try:
            if column.type != field.type and any(word in str(field.type) for word in ("struct<", "map<")):
                column = pa.array(column.to_pylist(), field.type)  # a cast does not add keys in all versions of Arrow
            columns.append(column.cast(field.type))
        except (pa.ArrowException, OverflowError) as error:
            raise column_error(field.name, f"other samples need {field.type}, but {error}") from None
    return pa.Table.from_arrays(columns, schema=schema)


def _common_type(name: str, one: Any, other: Any) -> Any:
    if one == other or other == pa.null() or (other == _EMPTY_DICTS and pa.types.is_struct(one)):
        return one
    if one == pa.null() or (one == _EMPTY_DICTS and pa.types.is_struct(other)):
        return other
    if _is_list(one) and _is_list(other):
        is_large = pa.types.is_large_list(one) or pa.types.is_large_list(other)
        return (pa.large_list if is_large else pa.list_)(_common_type(name, one.value_type, other.value_type))
    if pa.types.is_struct(one) and pa.types.is_struct(other):
        types = {field.name: field.type for field in one}
        for field in other:
            types[field.name] = _common_type(name, types.get(field.name, field.type), field.type)
        return pa.struct(types)
    if pa.uint64() in (one, other) and pa.types.is_integer(one) and pa.types.is_integer(other):
        return pa.uint64()
    if any(is_member(one) and is_member(other) for is_member in _FAMILIES):
        try:
            schemas = [pa.schema({name: kind}) for kind in (one, other)]
            return pa.unify_schemas(schemas, promote_options="permissive").types[0]
        except pa.ArrowException as error:
            raise column_error(name, error) from None
    raise column_error(name, f"some samples have {one}, and others {other}")


def _is_list(kind: Any) -> bool:
    return bool(pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind))


def _stored_type(name: str, kind: Any) -> Any:
    """The type that is read back from a file: times in seconds, for example, come back in milliseconds."""
    content = pa.BufferOutputStream()
    try:
        write_table(pa.table({name: pa.nulls(0, _without_empty_structs(kind))}), content)
    except (pa.ArrowException, OSError) as error:
        raise column_error(name, error) from None
    return read_schema(pa.BufferReader(content.getvalue())).types[0]


def _without_empty_structs(kind: Any) -> Any:
    if pa.types.is_struct(kind):
        types = {field.name: _without_empty_structs(field.type) for field in kind}
        return pa.struct(types) if types else _EMPTY_DICTS
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return (pa.list_ if pa.types.is_list(kind) else pa.large_list)(_without_empty_structs(kind.value_type))
    return kind
