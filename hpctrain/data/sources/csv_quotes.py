"""Tells a missing value from the word "NA" by its quotes: R and most databases quote every word, but never a gap.

Python's parser drops the quotes, so these functions take the text of records.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from hpctrain.data.sources.csv_cells import is_word

NUM_SAMPLED_RECORDS = 200
"""So many records show how a file is quoted."""
# Other writers, such as pandas and spreadsheets, quote only cells with separators, quotes or spaces at their ends.
_NEEDLESSLY_QUOTED = r'"(?! )[^",;|\t\r\n{}]+(?<! )"'


def stored_cells(record: str, delimiter: str) -> list[str]:
    """The cells of a record with their quotes, so that `is_missing` holds only for a bare mark."""
    separator = re.escape(delimiter)
    return re.findall(rf'(?:^|{separator}) *("[^"]*(?:""[^"]*)*"|[^{separator}]*)', record.rstrip("\r\n"))


def quoted_columns(header: str, records: Sequence[str], delimiter: str, width: int) -> list[int]:
    """The places of the columns whose words are quoted, judged by these records. `header` may be empty.

    A column that does not show it, because it has only gaps or texts with commas, is taken to be like the whole file.
    """
    if not any('"' in record for record in (header, *records)):
        return []
    needlessly_quoted = re.compile(_NEEDLESSLY_QUOTED.format(re.escape(delimiter)))

    def are_quoted(cells: Iterable[str]) -> set[bool]:
        """The answers of those cells that give one. Dates are bare also in the files of R."""
        answers = set()
        for cell in cells:
            if needlessly_quoted.fullmatch(cell):
                answers.add(True)
            elif cell[:1].isalpha() and is_word(cell):
                answers.add(False)
        return answers

    rows = [cells for record in records if len(cells := stored_cells(record, delimiter)) == width]
    of_columns = [are_quoted({*column}) for column in zip(*rows, strict=True)]
    of_file = are_quoted(stored_cells(header, delimiter)).union(*of_columns)
    return [place for place, answers in enumerate(of_columns) if (answers or of_file) == {True}]
