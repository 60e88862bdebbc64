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

    @property
    def is_plain_column(self) -> bool:
        """Whether this is a column as it is, without a function or a comparison."""
        return not self.operation

    @property
    def is_nonempty_test(self) -> bool:
        """Whether this comparison only requires a cell to have a value. See `nonempty_test`."""
        return not self.argument

    def __str__(self) -> str:
        if self.operation == "log":
            return f"log({self.column})"
        if self.operation in ("", "C"):
            return self.column
        if self.operation == "^":
            return f"{self.column}^{self.argument}"
        operator = "=" if self.operation == "==" else self.operation
        return f"{self.column} {operator} {self.argument}"


def nonempty_test(column: str) -> Variable:
    """Return the comparison `column != ""`, which every cell with a value meets."""
    return Variable(column, "!=", "")


Term: TypeAlias = tuple[Variable, ...]  # one variable, or an interaction of several
ALL_ROWS: Term = ()  # the cell without any comparison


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
    hyphenated = re.sub(r"[\s_–]+", "-", method.strip())
    known = cast("Method | None", find_name(hyphenated, METHOD_TITLES))
    if known is None:
        refuse_unsupported_word(method)
        suggestion = did_you_mean_suffix(method, METHOD_TITLES) or "."
        raise FitError(f"unknown fit {method!r}{suggestion} The fits are: {', '.join(METHOD_TITLES)}.")
    request = FitRequest(method=known, formula=formula, times=None if times is None else _parse_grid(times))
    if known == "cox":
        request = msgspec.structs.replace(request, ties="efron")
    request = msgspec.structs.replace(request, formula=parse_request(request).text)
    parse_request(request)  # validate again, because the spaces of the canonical formula may make it too long
    return request


def _parse_grid(times: Grid) -> Grid:
    """Convert a user's start, end and number of intervals to two floats and an integer, or raise `FitError`."""
    try:
        return msgspec.convert(list(map(float, times)), tuple[float, float, int], strict=False)
    except TypeError, ValueError, msgspec.ValidationError:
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


def _distinct_terms(terms: list[Term]) -> tuple[Term, ...]:
    """Return each term once, with main effects before interactions. `b:a` counts as a repetition of `a:b`."""
    first_by_variables: dict[frozenset[Variable], Term] = {}
    for term in sorted(terms, key=len):
        first_by_variables.setdefault(frozenset(term), term)
    return tuple(first_by_variables.values())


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
    if any(map(_multiplies_column_by_itself, formula.terms)):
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
        if len(text) > MAX_FORMULA_LENGTH:
            raise FitError("it is too long")
        return _Parser(text, example="", spellings=spellings).parse_criterion()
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
    for mark in ("`", "'"):
        if mark not in name:
            return f"{mark}{name}{mark}"
    return f'"{name}"'


def _multiplies_column_by_itself(term: Term) -> bool:
    """Return whether a term has two numeric functions of one column, which would evade the limit on powers."""
    # Comparisons and categories are only 0 or 1, so they raise no power.
    columns = [variable.column for variable in term if variable.operation not in (*COMPARISONS, "C")]
    return len(set(columns)) < len(columns)


class _Parser:
    """A parser for the grammar in the module's docstring."""

    def __init__(self, text: str, example: str, spellings: dict[str, str]) -> None:
        """Split a text into tokens.

        Args:
            example: A valid formula, for error messages.
            spellings: The first spelling of each column so far, by `match_key`. Parsing adds new columns to it.
        """
        synonyms = {"**": "^", "=": "=="}
        self._tokens = [synonyms.get(token, token) for token in _TOKEN.findall(printable(text))]
        self._position = 0
        self._example = example
        self._spellings = spellings

    def parse(self) -> Formula:
        """Parse a whole formula. Repeated terms are dropped, and main effects come before interactions."""
        time, outcome = self._parse_left_side()
        self._expect("~")
        offset = None
        terms: list[Term] = []
        complete = []  # columns that are not in the model, but in which a row needs a value
        strata = []
        while True:
            if offset is None and self._accept("offset", "("):
                self._expect("log", "(")
                offset = Variable(self._parse_column(), "log")
                self._expect(")", ")")
            elif self._accept("complete", "("):
                complete.append(Variable(self._parse_column()))
                self._expect(")")
            elif self._accept("strata", "("):
                strata.append(self._parse_stratum())
                self._expect(")")
            elif self._accept("1"):
                pass  # the intercept needs no term
            else:
                terms += self._parse_product()
            if not self._accept("+"):
                break
        if self._peek():
            self._fail("+, * or :")
        return Formula(
            outcome, time, _distinct_terms(terms), offset, tuple(complete), self._canonical_text(), tuple(strata)
        )

    def _parse_stratum(self) -> Variable:
        """Parse the variable in `strata(…)`. A plain column is categorical there, as if it were written `C(NAME)`."""
        variable = self._parse_variable()
        return Variable(variable.column, "C") if variable.is_plain_column else variable

    def _parse_left_side(self) -> tuple[Variable | None, Variable | None]:
        """Parse the part before the ~, and return its survival time and its outcome. Either may be absent."""
        if self._accept("Surv", "("):
            time = self._parse_variable()
            self._expect(",")
            outcome = self._parse_condition()
            self._expect(")")
            return time, outcome
        if self._peek() == "~":
            return None, None
        return None, self._parse_condition()

    def parse_criterion(self) -> Variable:
        """Parse a text that consists of exactly one comparison."""
        criterion = self._parse_condition()
        has_further_tokens = bool(self._peek())
        if has_further_tokens or criterion.operation not in COMPARISONS:
            raise FitError("it is not one comparison")
        return criterion

    def _parse_product(self) -> list[Term]:
        """Parse `a * b`, and expand it to the terms `a`, `b` and `a:b`."""
        terms = [self._parse_crossing()]
        while self._accept("*"):
            factor = self._parse_crossing()
            interactions = [tuple(dict.fromkeys(term + factor)) for term in terms]
            terms += [factor, *interactions]
            if len(terms) > MAX_PARAMETERS:
                raise FitError(f"the formula has more than {MAX_PARAMETERS} terms. Use fewer interactions.")
        return terms

    def _parse_crossing(self) -> Term:
        """Parse one variable, or an interaction such as `a:b`."""
        variables = [self._parse_variable()]
        while self._accept(":"):
            variables.append(self._parse_variable())
        return tuple(dict.fromkeys(variables))

    def _parse_condition(self) -> Variable:
        """Parse a variable, or a comparison without `I(…)` such as `age > 60`."""
        variable = self._parse_variable()
        if variable.is_plain_column and self._peek() in COMPARISONS:
            return self._parse_operation(variable.column)
        return variable

    def _parse_variable(self) -> Variable:
        """Parse a column name, or a call of `C`, `log` or `I`."""
        if any(self._accept(name, "(") for name in ("C", "factor", "as.factor")):
            variable = Variable(self._parse_column(), "C")
            if self._accept(","):
                if self._accept("ref", "=="):
                    # The tokenizer turns every "=" into "==", but the canonical formula must show "ref=".
                    self._tokens[self._position - 1] = "="
                variable = Variable(variable.column, "C", self._parse_value())
        elif self._accept("log", "("):
            variable = Variable(self._parse_column(), "log")
        elif self._accept("I", "("):
            variable = self._parse_operation(self._parse_column())
        else:
            column = self._parse_column()
            if self._peek() == "(":
                raise FitError(
                    f"the formula uses the unknown function {column!r}. The functions are C, I, log, offset, complete, "
                    "strata and Surv. Put a column name with parentheses in quotes."
                )
            return Variable(column)
        self._expect(")")
        return variable

    def _parse_operation(self, column: str) -> Variable:
        """Parse the operator and the value after a column name: a comparison, a power or a division."""
        operation = self._peek()
        if operation not in (*COMPARISONS, "^", "/"):
            self._fail("a comparison, ^ or /")
        self._position += 1
        argument = self._parse_value()
        if operation == "^" and argument not in ("2", "3"):  # a high power would single out the largest value
            raise FitError(f"the power of {column!r} must be 2 or 3")
        number = to_number(argument)
        is_valid_divisor = number is not None and 1 / _MAX_SCALE <= number <= _MAX_SCALE
        if operation == "/" and not is_valid_divisor:
            raise FitError(f"the divisor of {column!r} must be a number from {1 / _MAX_SCALE:g} to {_MAX_SCALE:g}")
        if operation not in ("==", "!=") and number is None:
            raise FitError(f"'{column} {operation} {argument}' is invalid. Compare the column with a number.")
        return Variable(column, cast("Operation", operation), argument)

    def _parse_column(self) -> str:
        """Parse a column name, and return the spelling with which it first appeared."""
        if self._peek() == "0":
            raise FitError("the intercept cannot be removed. Remove the 0 from the formula.")
        if self._peek() == ".":
            raise FitError("the formula cannot use . for all other columns. List the columns, joined by +.")
        name = self._parse_word("a column name")
        return self._spellings.setdefault(match_key(name), name)

    def _parse_value(self) -> str:
        """Parse a number or a category, which may start with a minus sign."""
        sign = "-" if self._accept("-") else ""
        return sign + self._parse_word("a value")

    def _parse_word(self, expected: str) -> str:
        """Consume a name or value, and return it without quotes. `expected` describes it in an error message."""
        token = self._peek()
        is_quoted = len(token) > 2 and token[0] in "`'\""
        is_number = to_number(token) is not None
        if not (is_quoted or is_number or _WORD.fullmatch(token)):
            self._fail(expected)
        self._position += 1
        return token[1:-1] if is_quoted else token

    def _peek(self) -> str:
        """Return the next token without consuming it, or "" at the end."""
        return self._tokens[self._position] if self._position < len(self._tokens) else ""

    def _accept(self, *tokens: str) -> bool:
        """Return whether the given tokens are next, ignoring letter case, and consume them if so."""
        following = self._tokens[self._position : self._position + len(tokens)]
        matches = list(map(str.lower, following)) == list(map(str.lower, tokens))
        if matches:
            self._position += len(tokens)
        return matches

    def _expect(self, *tokens: str) -> None:
        if not self._accept(*tokens):
            self._fail(repr("".join(tokens)))

    def _fail(self, expected: str) -> NoReturn:
        """Raise the `FitError` that says what was expected at the current position, and what was found."""
        place = f"after '{self._canonical_text(self._position)}'" if self._position else "at its start"
        found = repr(self._peek()) if self._peek() else "nothing"
        raise FitError(
            f"the formula needs {expected} {place}, but has {found}. Put names with special characters in quotes, and "
            f"calculations in I(…). A valid formula is: {self._example}"
        )

    def _canonical_text(self, end: int | None = None) -> str:
        """Return the tokens before `end`, or all tokens, as text with uniform spacing."""
        spaced = {token: f" {token} " for token in ("~", "+", "*", "/", *COMPARISONS)} | {",": ", "}
        return "".join(spaced.get(token, token) for token in self._tokens[:end]).strip()
