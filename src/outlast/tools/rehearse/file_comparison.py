"""Compares the files of a run with faults to those of the plain script, without their times.

Nothing is guessed from how a value looks. The plain script has run twice, once slowly, and a number that differs
between those runs isn't compared, in any row of the same form.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest

_NUMBER = re.compile(r"[-+]?\d[\d.:_T-]*(?:e[-+]?\d+)?")
"""It covers a whole time stamp, of which only the seconds may differ between the plain runs."""

Files = Mapping[str, Sequence[str]]
"""The rows of each file, by name."""


@dataclass
class FileComparison:
    """The result of `compare_files`.

    Attributes:
        equal: The names of the equal files.
        differing: How each of the others differs, by name.
        uncompared: The names of those that the plain script doesn't write in the same way twice.
    """

    equal: list[str] = field(default_factory=list)
    differing: dict[str, str] = field(default_factory=dict)
    uncompared: list[str] = field(default_factory=list)


class _TimeMask:
    """Hides the numbers that differ between two plain runs, given the same rows of each."""

    def __init__(self, rows: Sequence[str], slow_rows: Sequence[str]) -> None:
        self._hidden = defaultdict[str, set[int]](set)
        for row, slow_row in zip(rows, slow_rows, strict=False):
            if _form_of(row) == _form_of(slow_row):
                pairs = zip(_NUMBER.findall(row), _NUMBER.findall(slow_row), strict=True)
                self._hidden[_form_of(row)] |= {index for index, (a, b) in enumerate(pairs) if a != b}

    def __call__(self, row: str) -> str:
        form = _form_of(row)
        numbers = [each for index, each in enumerate(_NUMBER.findall(row)) if index not in self._hidden[form]]
        return " ".join([form, *numbers])


def compare_files(plain: Files, slow: Files, disturbed: Files) -> FileComparison:
    """Compare the files of a run with faults to those of the plain script, given those of its slow run too."""
    mask = _TimeMask(sorted(plain), sorted(slow))  # a name may have a time too
    slow_names, found_names = (defaultdict[str, list[str]](list) for _ in range(2))
    for names, files in ((slow_names, slow), (found_names, disturbed)):
        for name in sorted(files):
            names[mask(name)].append(name)

    result = FileComparison()
    has_random_names = False
    for name in sorted(plain):
        key = mask(name)
        if not slow_names[key]:
            has_random_names = True
            result.uncompared.append(name)
        elif not found_names[key]:
            result.differing[name] = "it is missing"
        else:
            _compare_rows(result, name, plain[name], slow[slow_names[key].pop(0)], disturbed[found_names[key].pop(0)])
    if not has_random_names:
        result.differing |= {
            name: "the plain script has no such file" for each in found_names.values() for name in each
        }
    return result


def _compare_rows(
    result: FileComparison, name: str, rows: Sequence[str], slow_rows: Sequence[str], found_rows: Sequence[str]
) -> None:
    if len(rows) != len(slow_rows):
        result.uncompared.append(name)
        return
    mask = _TimeMask(rows, slow_rows)
    is_complete = True
    for row, slow_row, found in zip_longest(rows, slow_rows, found_rows, fillvalue="(no further row)"):
        if mask(row) != mask(slow_row):
            is_complete = False
        elif mask(row) != mask(found):
            result.differing[name] = f"it has {found[:100]!r} in place of {row[:100]!r}"
            return
    (result.equal if is_complete else result.uncompared).append(name)


def _form_of(row: str) -> str:
    """Return a row without its numbers, and without the spaces that align them."""
    return "".join(_NUMBER.sub("#", row).split())
