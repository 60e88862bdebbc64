"""Parses the formula of a fit, such as `ill ~ age + sex`. No part of a formula is evaluated as code.

    formula    = [outcome] "~" part {"+" part}
    outcome    = condition | "Surv(" condition "," condition ")"
    part       = "1" | "offset(log(" NAME "))" | "complete(" NAME ")" | "strata(" variable ")" | product
    product    = crossing {"*" crossing}
    crossing   = variable {":" variable}
    variable   = NAME | "C(" NAME ["," ["ref" "="] VALUE] ")" | "log(" NAME ")" | "I(" NAME operator VALUE ")"
    condition  = variable | NAME comparison VALUE

A name may contain spaces. A name or value that contains an operator needs quotes or backticks.
"""

import math
import re
from dataclasses import dataclass
from typing import Literal, NoReturn, TypeAlias, cast, get_args

import msgspec

from p2pfl.fits.requests.request import MAX_FORMULA_LENGTH, MAX_INTERVALS, METHOD_TITLES, FitError, FitRequest, Method
from p2pfl.fits.requests.times import Grid, check_reporting_times
from p2pfl.fits.requests.unsupported import refuse_unsupported_formula, refuse_unsupported_word
from p2pfl.printable import printable
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import find_name, match_key

Comparison: TypeAlias = Literal["<", "<=", ">", ">=", "==", "!="]
Operation: TypeAlias = Literal["", "C", "log", "^", "/"] | Comparison

COMPARISONS: tuple[Comparison, ...] = get_args(Comparison)
MAX_PARAMETERS = 40
_MAX_COLUMNS = 64
_MAX_SCALE = 1e9  # a more extreme divisor would move the totals out of the range of the secure sums
_WORD = re.compile(r"[^~+*:(),<>=!^/|`'\"\s-]+(?: +[^~+*:(),<>=!^/|`'\"\s-]+)*")
_TOKEN = re.compile(rf"`[^`]+`|'[^']+'|\"[^\"]+\"|[<>=!]=|\*\*|[\d.]+[eE][-+]\d+|{_WORD.pattern}|\S")
_EXAMPLES = {
    "cox": "Surv(time, died) ~ age + sex",
    "kaplan-meier": "Surv(time, died) ~ sex",
    "baseline": "ill ~ age + sex",
    "linear": "weight ~ age + sex",
    "logistic": "ill ~ age + sex",
    "poisson": "visits ~ age + sex",
}


class Variable(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A column, or a function of one column.

    Attributes:
        argument: The right-hand side of the operation, or the reference category of "C".
    """

    column: str
    operation: Operation = ""
    argument: str = ""

    def __str__(self) -> str:
        if self.operation == "log":
            return f"log({self.column})"
        if self.operation in ("", "C"):
            return self.column
        if self.operation == "^":
            return f"{self.column}^{self.argument}"
        operator = "=" if self.operation == "==" else self.operation
        return f"{self.column} {operator} {self.argument}"


Term: TypeAlias = tuple[Variable, ...]  # one variable, or an interaction of several


@dataclass(frozen=True)
class Formula:
    """A parsed formula.

    Attributes:
        outcome: The response, the event indicator of a survival outcome, or the group of a baseline table.
        time: The follow-up time of a survival outcome.
        offset: The logarithm of the exposure in a Poisson regression.
        complete: Further columns in which a row must have a value to be used.
        strata: The discrete variables whose combinations have separate baseline hazards in a Cox model.
        text: The formula with uniform spacing and quoting.
    """

    outcome: Variable | None
    time: Variable | None
    terms: tuple[Term, ...]
    offset: Variable | None
    complete: tuple[Variable, ...]
    text: str
    strata: Term = ()

    @property
    def variables(self) -> tuple[Variable, ...]:
        """All variables, without repetitions."""
        predictors = (variable for term in (*self.terms, self.strata) for variable in term)
        return tuple(dict.fromkeys(filter(None, (self.time, self.outcome, *predictors, self.offset, *self.complete))))

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of all columns, without repetitions."""
        return tuple(dict.fromkeys(variable.column for variable in self.variables))


def make_request(method: str, formula: str, times: tuple[float, float, int] | None = None) -> FitRequest:
    """Validate a user's description of a fit, and return it in canonical form. Raises `FitError` if it is invalid."""
    found = find_name(re.sub(r"[\s_–]+", "-", method.strip()), METHOD_TITLES)
    known = next((name for name in METHOD_TITLES if name == found), None)
    if known is None:
        refuse_unsupported_word(method)
        suggestion = did_you_mean_suffix(method, METHOD_TITLES) or "."
        raise FitError(f"unknown fit {method!r}{suggestion} The fits are: {', '.join(METHOD_TITLES)}.")
    request = FitRequest(method=known, formula=formula, times=None if times is None else _parse_grid(times))
    request = msgspec.structs.replace(request, formula=parse_request(request).text)
    parse_request(request)  # the uniform spacing may exceed the maximum length
    return request


def _parse_grid(times: Grid) -> Grid:
    """Convert a user's start, end and number of intervals to two floats and an integer, or raise `FitError`."""
    try:
        return msgspec.convert(list(map(float, times)), tuple[float, float, int], strict=False)
    except (TypeError, ValueError, msgspec.ValidationError):
        raise FitError(f"the times {times!r} are invalid. Use (start, end, intervals), such as (0, 60, 60).") from None


def parse_request(request: FitRequest, spellings: dict[str, str] | None = None) -> Formula:
    """Parse the formula of a request. Raises `FitError` if it is malformed or does not suit the method.

    Args:
        spellings: The first spelling of each column so far, by `match_key`. New columns are added.
    """
    method = request.method
    if len(request.formula) > MAX_FORMULA_LENGTH:
        raise FitError(f"the formula has more than {MAX_FORMULA_LENGTH} characters. Use fewer terms.")
    try:
        formula = _Parser(request.formula, _EXAMPLES[method], {} if spellings is None else spellings).parse()
    except FitError:
        refuse_unsupported_formula(request.formula)
        raise
    problem = _find_formula_problem(method, formula)
    if problem:
        raise FitError(f"a {METHOD_TITLES[method]} {problem}. A valid formula is: {_EXAMPLES[method]}")
    if method != "kaplan-meier":
        if request.times is not None:
            raise FitError(f"a {METHOD_TITLES[method]} has no time grid. Remove --times (times= in Python).")
    elif request.times is None or not _is_valid_grid(request.times):
        raise FitError(
            f"a Kaplan-Meier estimate needs a grid of times from 0 or later, with 1 to {MAX_INTERVALS} intervals. For "
            "60 intervals from 0 to 60, use --times 0:60:60 (times=(0, 60, 60) in Python)."
        )
    check_reporting_times(request)
    return formula


def _is_valid_grid(grid: Grid) -> bool:
    start, end, intervals = grid
    return 0 <= start < end < math.inf and 1 <= intervals <= MAX_INTERVALS


def _find_formula_problem(method: Method, formula: Formula) -> str:
    """Return why a formula does not suit a method, as a phrase that follows the method's title, or else ""."""
    is_survival = method in ("cox", "kaplan-meier")
    if formula.outcome is None and method != "baseline":
        return "needs an outcome before the ~"
    if formula.time is None and is_survival:
        return "needs the outcome Surv(TIME, EVENT)"
    if formula.time is not None and not is_survival:
        return "cannot have the outcome Surv(…)"
    if formula.time is not None and formula.time.operation not in ("", "/"):
        return "needs a column as its time, or a column divided by a number"
    if formula.offset is not None and method != "poisson":
        return "cannot have an offset"
    if formula.strata and method != "cox":
        return "cannot have strata"
    if not formula.terms and method in ("cox", "baseline"):
        return "needs a column after the ~"
    if method == "baseline" and any(len(term) > 1 for term in formula.terms):
        return "cannot have interactions"
    if method == "kaplan-meier" and len(formula.terms) > 1:
        return "has one term after the ~: a column, a combination such as arm:sex, or 1"
    if any(map(_is_power, formula.terms)):
        return "cannot multiply a column by itself, except as I(NAME^2) or I(NAME^3)"
    predictors = {variable.column for term in (*formula.terms, formula.strata) for variable in term}
    responses = {variable.column for variable in (formula.time, formula.outcome) if variable}
    if predictors & responses:
        return "cannot use a column on both sides of the ~"
    if len(formula.columns) > _MAX_COLUMNS:
        return f"can use at most {_MAX_COLUMNS} columns"
    return ""


def parse_criterion(text: str, spellings: dict[str, str]) -> Variable:
    """Parse an inclusion criterion, such as "age >= 18". Raises `FitError` if it is malformed."""
    try:
        return _Parser(text if len(text) <= MAX_FORMULA_LENGTH else "", "", spellings).parse_criterion()
    except FitError:
        raise FitError(
            f"the criterion {printable(text[:100])!r} is invalid. Each criterion compares one column with one value, "
            "as in age >= 18 or arm != 'Lev+5FU'."
        ) from None


def to_number(text: str) -> float | None:
    """Return the finite number that a text denotes, or None."""
    try:
        number = float(text)
    except ValueError:
        return None
    return number if math.isfinite(number) else None


def quote(name: str) -> str:
    """Return a name or value as it must be written in a formula."""
    if _WORD.fullmatch(name):
        return name
    mark = next((mark for mark in "`'" if mark not in name), '"')
    return f"{mark}{name}{mark}"


def _is_power(term: Term) -> bool:
    """Return whether a term multiplies functions of one column, which would evade the limit on powers."""
    columns = [variable.column for variable in term if variable.operation not in (*COMPARISONS, "C")]
    return len(set(columns)) < len(columns)


class _Parser:
    """A parser for the grammar in the module's docstring."""

    def __init__(self, text: str, example: str, spellings: dict[str, str]) -> None:
        synonyms = {"**": "^", "=": "=="}
        self._tokens = [synonyms.get(token, token) for token in _TOKEN.findall(printable(text))]
        self._position = 0
        self._example = example
        self._spellings = spellings

    def parse(self) -> Formula:
        """Parse a whole formula. Repeated terms are dropped, and main effects come before interactions."""
        time = outcome = offset = None
        if self._accept("Surv", "("):
            time = self._variable()
            self._expect(",")
            outcome = self._condition()
            self._expect(")")
        elif self._peek() != "~":
            outcome = self._condition()
        self._expect("~")
        terms: list[Term] = []
        complete = []
        strata = []
        while True:
            if offset is None and self._accept("offset", "("):
                self._expect("log", "(")
                offset = Variable(self._column(), "log")
                self._expect(")", ")")
            elif self._accept("complete", "("):
                complete.append(Variable(self._column()))
                self._expect(")")
            elif self._accept("strata", "("):
                variable = self._variable()
                strata.append(variable if variable.operation else Variable(variable.column, "C"))
                self._expect(")")
            elif not self._accept("1"):
                terms += self._product()
            if not self._accept("+"):
                break
        if self._peek():
            self._fail("+, * or :")
        unique: dict[frozenset[Variable], Term] = {}
        for term in sorted(terms, key=len):
            unique.setdefault(frozenset(term), term)
        return Formula(outcome, time, tuple(unique.values()), offset, tuple(complete), self._text(), tuple(strata))

    def parse_criterion(self) -> Variable:
        """Parse a text that consists of exactly one comparison."""
        criterion = self._condition()
        if criterion.operation not in COMPARISONS or self._peek():
            raise FitError("it is not one comparison")
        return criterion

    def _product(self) -> list[Term]:
        """Parse `a * b`, and expand it to the terms `a`, `b` and `a:b`."""
        terms = [self._crossing()]
        while self._accept("*"):
            factor = self._crossing()
            terms += [factor, *(tuple(dict.fromkeys(term + factor)) for term in terms)]
            if len(terms) > MAX_PARAMETERS:
                raise FitError(f"the formula has more than {MAX_PARAMETERS} terms. Use fewer interactions.")
        return terms

    def _crossing(self) -> Term:
        """Parse one variable, or an interaction such as `a:b`."""
        variables = [self._variable()]
        while self._accept(":"):
            variables.append(self._variable())
        return tuple(dict.fromkeys(variables))

    def _condition(self) -> Variable:
        """Parse a variable, or a comparison without `I(…)` such as `age > 60`."""
        variable = self._variable()
        if not variable.operation and self._peek() in COMPARISONS:
            return self._operation(variable.column)
        return variable

    def _variable(self) -> Variable:
        """Parse a column name, or a call of `C`, `log` or `I`."""
        if any(self._accept(name, "(") for name in ("C", "factor", "as.factor")):
            variable = Variable(self._column(), "C")
            if self._accept(","):
                if self._accept("ref", "=="):
                    self._tokens[self._position - 1] = "="  # the usual spelling, for `_text`
                variable = Variable(variable.column, "C", self._value())
        elif self._accept("log", "("):
            variable = Variable(self._column(), "log")
        elif self._accept("I", "("):
            variable = self._operation(self._column())
        else:
            column = self._column()
            if self._peek() == "(":
                raise FitError(
                    f"the formula uses the unknown function {column!r}. The functions are C, I, log, offset, complete, "
                    "strata and Surv. Put a column name with parentheses in quotes."
                )
            return Variable(column)
        self._expect(")")
        return variable

    def _operation(self, column: str) -> Variable:
        """Parse the operator and the value after a column name: a comparison, a power or a division."""
        operation = self._peek()
        if operation not in (*COMPARISONS, "^", "/"):
            self._fail("a comparison, ^ or /")
        self._position += 1
        argument = self._value()
        if operation == "^" and argument not in ("2", "3"):  # a high power would single out the largest value
            raise FitError(f"the power of {column!r} must be 2 or 3")
        if operation == "/" and not 1 / _MAX_SCALE <= (to_number(argument) or 0) <= _MAX_SCALE:
            raise FitError(f"the divisor of {column!r} must be a number from {1 / _MAX_SCALE:g} to {_MAX_SCALE:g}")
        if operation not in ("==", "!=") and to_number(argument) is None:
            raise FitError(f"'{column} {operation} {argument}' is invalid. Compare the column with a number.")
        return Variable(column, cast("Operation", operation), argument)

    def _column(self) -> str:
        """Parse a column name, and return the spelling with which it first appeared."""
        if self._peek() == "0":
            raise FitError("the intercept cannot be removed. Remove the 0 from the formula.")
        if self._peek() == ".":
            raise FitError("the formula cannot use . for all other columns. List the columns, joined by +.")
        name = self._word("a column name")
        return self._spellings.setdefault(match_key(name), name)

    def _value(self) -> str:
        """Parse a number or a category, which may start with a minus sign."""
        sign = "-" if self._accept("-") else ""
        return sign + self._word("a value")

    def _word(self, expected: str) -> str:
        """Consume a name or value, and return it without quotes. `expected` describes it in an error message."""
        token = self._peek()
        is_quoted = len(token) > 2 and token[0] in "`'\""
        if not (is_quoted or _WORD.fullmatch(token) or to_number(token) is not None):
            self._fail(expected)
        self._position += 1
        return token[1:-1] if is_quoted else token

    def _peek(self) -> str:
        return self._tokens[self._position] if self._position < len(self._tokens) else ""

    def _accept(self, *tokens: str) -> bool:
        """Consume the given tokens if they are next, ignoring letter case."""
        following = self._tokens[self._position : self._position + len(tokens)]
        matches = list(map(str.lower, following)) == list(map(str.lower, tokens))
        if matches:
            self._position += len(tokens)
        return matches

    def _expect(self, *tokens: str) -> None:
        if not self._accept(*tokens):
            self._fail(repr("".join(tokens)))

    def _fail(self, expected: str) -> NoReturn:
        place = f"after '{self._text(self._position)}'" if self._position else "at its start"
        found = repr(self._peek()) if self._peek() else "nothing"
        raise FitError(
            f"the formula needs {expected} {place}, but has {found}. Put names with special characters in quotes, and "
            f"calculations in I(…). A valid formula is: {self._example}"
        )

    def _text(self, end: int | None = None) -> str:
        """Return the tokens before `end`, or all tokens, as text with uniform spacing."""
        spaced = {token: f" {token} " for token in ("~", "+", "*", "/", *COMPARISONS)} | {",": ", "}
        return "".join(spaced.get(token, token) for token in self._tokens[:end]).strip()
