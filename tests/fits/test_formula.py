"""Checks that formulas are parsed, that their canonical text means the same, and that invalid ones are refused."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.fits.requests.formula import make_request, parse_request, quote
from p2pfl.fits.requests.request import FitError, FitRequest
from tests.support.messages import naming


def parse(text, method="linear"):
    return parse_request(FitRequest(method=method, formula=text))


@pytest.mark.parametrize(
    ("text", "canonical", "terms"),
    [
        ("y~a*b+a", "y ~ a * b + a", ["a", "b", "a:b"]),
        ("y ~ factor(a) + C(a) + as.factor(b)", "y ~ factor(a) + C(a) + as.factor(b)", ["a", "b"]),
        ("y ~ b:a + A:B + 1", "y ~ b:a + A:B + 1", ["b:a"]),
        ("y~I(a**2)+I(b>=-1e-3)", "y ~ I(a^2) + I(b >= -1e-3)", ["a^2", "b >= -1e-3"]),
        ("y=1~C(chest pain,ref = 'a-b')", "y == 1 ~ C(chest pain, ref='a-b')", ["chest pain"]),
        ("y ~\n`a (kg)` +\tb\x1b\u202e\0", "y ~ `a (kg)` + b", ["a (kg)", "b"]),
    ],
)
def test_formula_is_parsed(text, canonical, terms):
    assert make_request("Linear", text).formula == canonical
    assert [":".join(map(str, term)) for term in parse(text).terms] == terms
    assert parse(canonical) == parse(text)


def test_columns_include_every_part():
    assert parse("y ~ a:b + offset(log(t)) + complete(c)", "poisson").columns == ("y", "a", "b", "t", "c")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "text", "fact"),
    [
        ("linear", "y ~ __import__('os').system('true')", "unknown function"),
        ("linear", "y ~ I(__import__('os'))", "a comparison"),
        ("linear", "y ~ " + "(" * 990, "a column name"),
        ("linear", "y ~ " + "log(" * 190 + "x" + ")" * 190, "')'"),
        ("linear", "y ~ " + "*".join(f"x{k}" for k in range(200)), "40 terms"),
        ("linear", "y ~ " + "+".join(f"x{k}" for k in range(70)), "64 columns"),
        ("linear", "y ~ " + "a " * 10**6, "1000 characters"),
        ("linear", "y ~ " + "a+" * 400 + "a", "1000 characters"),
        ("linear", "y ~ I(x^99)", "2 or 3"),
        ("linear", "y ~ I(x^3):I(X^2):x", "by itself"),
        ("linear", "y ~ I(x / 0)", "divisor"),
        ("linear", "y ~ I(x / 1e-70)", "divisor"),
        ("linear", "y ~ I(x > nan)", "number"),
        ("linear", "y ~ 0 + x", "intercept"),
        ("linear", "y ~ .", "List the columns"),
        ("linear", "y ~ Y", "both sides"),
        ("linear", "", "a column name"),
        ("linear", "y ~ offset(log(x))", "offset"),
        ("cox", "y ~ x", "Surv(TIME, EVENT)"),
        ("cox", "Surv(log(t), y) ~ x", "time"),
        ("kaplan-meier", "Surv(t, y) ~ x", "--times"),
        ("baseline", "y ~ a:b", "interactions"),
        ("cox", "Surv(entry, I(exit / 12), died == 1) ~ x", "delayed entry"),
        ("cox", "Surv(time=a, time2=b, event=d) ~ x", "delayed entry"),
        ("cox", "Surv(a, b, type='interval2') ~ x", "interval censoring"),
        ("cox", "Surv(t, d) ~ x + frailty.gamma(site)", "random effects"),
        ("linear", "y ~ x + (1 | site)", "random effects"),
        ("linear", "y ~ x + (x || site/id)", "random effects"),
        ("MixedLM", "y ~ x", "random effects"),
        ("Fine-Gray", "Surv(t, d) ~ x", "competing risks"),
        ("cox", "Surv(t, d) ~ x + cluster(id)", "--group"),
        ("cox", "Surv(t, d) ~ tt(x)", "time-varying"),
        ("linear", "y ~ splines::ns(x, df=3)", "splines"),
        ("linear", "y ~ C(a, Treatment(reference='b'))", "reference category"),
        ("linear", "y ~ np.log(x)", "NumPy"),
        ("linear", "y ~ x - 1", "intercept"),
        ("linear", "y ~ `(1|a)` +", "a column name"),
        ("logistik", "y ~ x", "'logistic'"),
    ],
    ids=lambda value: value[:30],
)
def test_invalid_formula_is_refused(method, text, fact):
    with pytest.raises(FitError, match=naming(fact)):
        make_request(method, text)


@pytest.mark.parametrize("times", [(0, 60), (0, 60, 1.5), (5, 5, 1), (-1, 5, 2), (0, float("inf"), 2), (0, 9, 10**9)])
def test_invalid_grid_is_refused(times):
    with pytest.raises(FitError, match="times"):
        make_request("kaplan-meier", "Surv(t, y) ~ 1", times)


@pytest.mark.parametrize("name", ["chest pain", "non-anginal", "weight (kg)", "a`b", "it's"])
def test_quoted_name_is_parsed_unchanged(name):
    assert parse(f"y ~ {quote(name)}").columns == ("y", name)


_NAMES = st.text("aB1e. -`'\x00\n", min_size=1, max_size=4)
_PARTS = st.builds(str.format, st.sampled_from(["{}", "`{}`", "I({}=={})", "C({},ref={})", "I({}>{})"]), _NAMES, _NAMES)


@pytest.mark.slow
@given(st.sampled_from("+*: ~"), st.lists(_PARTS, min_size=1, max_size=2))
def test_canonical_text_parses_to_the_same_formula(separator, parts):
    formula = None
    with contextlib.suppress(FitError):
        formula = parse("y~" + separator.join(parts))
    assert formula is None or (parse(formula.text) == formula and formula.text.isprintable())
