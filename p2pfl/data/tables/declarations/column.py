"""Defines the description of a table column. The formats that peers and the grid exchange are encodings of it."""

import math
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

Role: TypeAlias = Literal[
    "input", "target", "ignored", "group", "time", "auto"
]  # "auto" is an input only for --model auto
SplitRole: TypeAlias = Literal["group", "time"]
DateOrder: TypeAlias = Literal["", "dmy", "mdy"]
Cell: TypeAlias = str | int | float
Range: TypeAlias = tuple[float, float]
ColumnDeclaration: TypeAlias = Range | tuple[str, ...]  # a numeric range, or a list of categories

KEEP_CODES = "off"  # the missing-value code that turns off the detection of others


class Column(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The description of one table column.

    Attributes:
        name: The name in the network and in the model.
        source: The name in this site's file, if it differs.
        split: "group" or "time" if the column decides the test rows in that way, but keeps its `role`.
        kind: The type of the values, or None to infer it.
        unit: The unit after multiplying by `factor`. Peers compare their units.
        factor: The number that every value is multiplied by, such as 0.4536 from lb to kg.
        confirmed: Whether the user has confirmed the unit and the codes, so that peers do not compare the values.
        missing_codes: The values that stand for an empty cell.
        recode: The replacement for each value that this site spells differently.
        match_case: Whether values that differ only in letter case are different categories.
        mean: The declared mean of a numeric column.
        std: The declared standard deviation of a numeric column.
        low: The lower bound of the declared range, from which `mean` and `std` follow unless they are declared.
        high: The upper bound of the declared range.
        categories: The declared values of a categorical column.
    """

    name: str
    source: str = ""
    role: Role = "input"
    split: SplitRole | None = None
    kind: Literal["number", "bool", "category"] | None = None
    unit: Annotated[str, msgspec.Meta(max_length=32)] = ""
    factor: float = 1.0
    confirmed: bool = False
    missing_codes: tuple[Cell, ...] = ()
    recode: dict[str, Cell] = {}
    match_case: bool = False
    mean: float | None = None
    std: float | None = None
    low: float | None = None
    high: float | None = None
    categories: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        if not self.factor or not math.isfinite(self.factor):
            raise ValueError(f"the factor of column {self.name!r} must be a finite number other than 0")
        if (self.low is None) != (self.high is None):
            raise ValueError(f"column {self.name!r} must have both a lower and an upper bound, or neither")
        if self.range is not None and not -math.inf < self.range[0] < self.range[1] < math.inf:
            raise ValueError(f"column {self.name!r} has an invalid range from {self.low} to {self.high}")

    @property
    def range(self) -> Range | None:
        """The declared (low, high) range of the values."""
        if self.kind == "bool":
            return 0.0, 1.0
        return None if self.low is None or self.high is None else (self.low, self.high)

    @property
    def file_name(self) -> str:
        """The name in this site's file."""
        return self.source or self.name

    @property
    def is_declared(self) -> bool:
        """Whether the encoding of the column is given, so that it need not be fitted to the rows."""
        return (self.mean, self.std, self.low, self.categories) != (None, None, None, None)

    def declare(self, declaration: ColumnDeclaration) -> "Column":
        """Return the column with a declared range or declared categories."""
        if any(isinstance(value, str) for value in declaration):
            return replace(self, kind="category", categories=tuple(map(str, declaration)))
        return replace(self, kind="number", low=float(declaration[0]), high=float(declaration[1]))

    def scaled(self, measured: tuple[float, float] | None = None) -> "Column":
        """Return the column as a model encodes it: by its categories, or by its own scale or else `measured`."""
        from p2pfl.data.scales import scale_from_range  # imports NumPy, which listing datasets does not need

        if self.categories is not None:
            return replace(self, kind=self.kind or "category")
        scale = measured if self.range is None else scale_from_range(*self.range)
        mean, std = scale if scale and self.mean is None else (self.mean, self.std)
        return replace(self, kind="category" if self.kind == "category" else "number", mean=mean, std=std)
