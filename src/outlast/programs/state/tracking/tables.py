"""Converts the data frames, series, indices and scalars of pandas to arrays and plain values, and back.

Each becomes a tuple that begins with a tag. The tags and their fields are a stored format.
"""

import sys
from typing import Any

import numpy as np

from outlast.programs.state.value_encoding import UnsupportedValue


def is_from_pandas(value: Any) -> bool:
    """Return whether `take_apart` accepts a value's type."""
    pandas = sys.modules.get("pandas")
    if pandas is None:
        return False
    cls = type(value)
    scalars = (pandas.Timestamp, pandas.Timedelta, pandas.Period, type(pandas.NA), type(pandas.NaT))
    return cls in (pandas.DataFrame, pandas.Series, *scalars) or issubclass(cls, pandas.Index)


def take_apart(value: Any) -> tuple[Any, ...]:
    """Return the parts from which `put_together` rebuilds a value. Their arrays share no memory with it."""
    import pandas as pd

    match value:
        case pd.DataFrame():
            columns = [_array_parts(column) for _, column in value.items()]
            return "frame", take_apart(value.index), take_apart(value.columns), columns, dict(value.attrs)
        case pd.Series():
            return "series", take_apart(value.index), value.name, _array_parts(value), dict(value.attrs)
        case pd.RangeIndex():
            return "range", range(value.start, value.stop, value.step), value.name
        case pd.MultiIndex():
            return "levels", [*map(take_apart, value.levels)], [*map(np.array, value.codes)], [*value.names]
        case pd.Index():
            has_frequency = isinstance(value, pd.DatetimeIndex | pd.TimedeltaIndex)
            return "index", _array_parts(value), value.name, value.freqstr if has_frequency else None
    if value is pd.NA or value is pd.NaT:
        return "missing", value is pd.NaT
    return "scalar", _array_parts(pd.Series([value]))


def put_together(parts: tuple[Any, ...]) -> Any:
    """Return the value that `take_apart` has described."""
    import pandas as pd

    match parts:
        case "frame", index, labels, columns, attrs:
            index = put_together(index)
            frame = pd.DataFrame(dict(enumerate(map(_series, columns))), index=pd.RangeIndex(len(index)))
            frame.index = index
            frame.columns = put_together(labels)
            frame.attrs = attrs
            return frame
        case "series", index, name, values, attrs:
            series = _series(values)
            series.index = put_together(index)
            series.name = name
            series.attrs = attrs
            return series
        case "range", numbers, name:
            return pd.RangeIndex(numbers.start, numbers.stop, numbers.step, name=name)
        case "levels", levels, codes, names:
            return pd.MultiIndex([*map(put_together, levels)], codes, names=names)
        case "index", values, name, frequency:
            series = _series(values)
            index: Any = pd.Index(series, dtype=series.dtype, name=name)
            if frequency:
                index.freq = frequency
            return index
        case "missing", is_time:
            return pd.NaT if is_time else pd.NA
        case "scalar", values:
            return _series(values).iloc[0]
    raise UnsupportedValue


def _array_parts(values: Any) -> tuple[Any, ...]:
    """Return the elements and the dtype of a series or an index."""
    import pandas as pd

    dtype = values.dtype
    array = values.array
    if isinstance(dtype, np.dtype):
        return "numpy", values.to_numpy(copy=True)
    if isinstance(dtype, pd.CategoricalDtype):
        return "categories", np.array(array.codes), take_apart(dtype.categories), dtype.ordered
    name = f"string[{dtype.storage}]" if str(dtype) == "string" else str(dtype)
    if pd.api.types.pandas_dtype(name) != dtype or isinstance(dtype, pd.IntervalDtype):
        raise UnsupportedValue
    if isinstance(dtype, pd.DatetimeTZDtype | pd.PeriodDtype):
        return "ticks", np.array(array.asi8), name
    return "objects", array.to_numpy(object, copy=True).tolist(), name


def _series(parts: tuple[Any, ...]) -> Any:
    import pandas as pd

    match parts:
        case "numpy", array:
            return pd.Series(array, dtype=array.dtype)
        case "categories", codes, categories, is_ordered:
            return pd.Series(pd.Categorical.from_codes(codes, put_together(categories), is_ordered))
        case "ticks", ticks, name:
            dtype = pd.api.types.pandas_dtype(name)
            if isinstance(dtype, pd.PeriodDtype):
                return pd.Series(pd.arrays.PeriodArray(ticks, dtype))
            return pd.Series(ticks, dtype=dtype)
        case "objects", items, name:
            return pd.Series(items, dtype=name)
    raise UnsupportedValue
