"""Names the unsupported feature that an invalid request asks for, in the notation of R or of a Python library."""

import re
from dataclasses import dataclass

from p2pfl.fits.requests.request import FitError

_QUOTED = re.compile(r"`[^`]+`|'[^']+'|\"[^\"]+\"")
_CALL_OR_KEYWORD = re.compile(r"([\w.]+)\(|,([\w.]+)=(?!=)")
_ARGUMENT = r"(?:[^(),]|\([^()]*\))+"


@dataclass(frozen=True)
class _Feature:
    """Something that other libraries can fit.

    Attributes:
        words: Its functions, arguments and methods, in lower case and without punctuation.
        syntax: A pattern for its other notations, in a formula in lower case and without spaces.
    """

    name: str
    advice: str
    words: str = ""
    syntax: str = ""

    def refusal(self) -> FitError:
        return FitError(f"p2pfl does not support {self.name}. {self.advice}")


_OTHER_TOOL = "This analysis needs another tool."
_FEATURES = (
    _Feature(
        "interval censoring, left censoring or the type argument of Surv",
        "For right-censored times, write Surv(TIME, EVENT).",
        syntax=r"surv\([^~]*,type=",
    ),
    _Feature(
        "delayed entry (left truncation) or start-stop intervals",
        "Surv(TIME, EVENT) needs every patient to be at risk from time 0. Dropping the entry time biases the result.",
        "entry entrycol startcol time2",
        rf"surv\({_ARGUMENT},{_ARGUMENT},",
    ),
    _Feature(
        "random effects (mixed or frailty models)",
        "A plan adjusts for site by default. For several rows per patient, the owners can declare --group, which gives "
        "cluster-robust errors.",
        "frailty frailtygamma frailtygaussian frailtyt random randomeffects reformula vcformula groups error "
        "mixed mixedeffects mixedlm lme lmer glmm glmer coxme",
        r"~(?:.*[(+])?[01](?:\+[^()]*)?\||[~+]\([^()]*\|",
    ),
    _Feature(
        "a choice of clusters, or generalized estimating equations",
        "Standard errors are cluster-robust if the owners declare the patient's column with --group.",
        "cluster clustercol gee geeglm",
    ),
    _Feature("time-varying covariates or effects", _OTHER_TOOL, "tt tvc tdc timevarying"),
    _Feature("competing risks", _OTHER_TOOL, "hist crr cuminc finegray competingrisks aalenjohansen"),
    _Feature("parametric survival models", "Use cox.", "survreg aft weibull"),
    _Feature("weights", _OTHER_TOOL, "weights weightscol freqweights varweights wls"),
    _Feature("penalized models", _OTHER_TOOL, "ridge lasso penalizer glmnet firth"),
    _Feature(
        "splines or polynomial bases",
        "Use x + I(x^2) + I(x^3), or cut the column in a plan.",
        "s te bs ns cr cc rcs pspline poly pol gam",
    ),
    _Feature("several outcomes or grouped counts", "Use one outcome, with one row per observation.", "cbind"),
    _Feature(
        "contrast functions",
        "Choose the reference category with C(arm, ref=placebo).",
        "treatment relevel ordered contrsum contrtreatment",
        r"\bc\([^()]*,levels=",
    ),
    _Feature("standardized terms", "Change a unit with I(age / 10).", "scale center standardize"),
    _Feature("cut points in a formula", "Use I(age >= 65), or cut the column in a plan.", "cut pdcut pdqcut"),
    _Feature("NumPy functions", "Write log(x) or I(x^2).", syntax=r"\b(?:np|numpy)\.\w+\("),
    _Feature("named arguments of Surv", "Write Surv(TIME, EVENT).", syntax=r"surv\(time="),
    _Feature("a difference inside Surv", "Derive the duration in a plan.", syntax=r"surv\([^,~]*-"),
    _Feature("several columns in one strata(…)", "Write strata(a) + strata(b).", syntax=r"strata\([^()]*,"),
    _Feature("models without an intercept", "Remove the - 1.", syntax=r"~(?:.*[^<>=])?-1(?:\+|$)"),
    _Feature("groups, fixed effects or instruments after |", "Join the terms with +.", syntax=r"\|[^()]*$"),
    _Feature("nested terms", "Write a + a:b instead of a / b.", syntax=r"[~+]\w+/[a-z]\w*(?:\+|$)"),
    _Feature("terms in parentheses", "Write each term, as in a * c + b * c.", syntax=r"[~+*:]\(\w+\+"),
)


def refuse_unsupported_formula(formula: str) -> None:
    """Raise `FitError` if a formula that could not be parsed uses a known feature of another library."""
    without_quotes = _QUOTED.sub("name", formula)  # a quoted column name must not be mistaken for syntax
    text = "".join(without_quotes.lower().split())
    words = {_lowercase_alphanumeric(call or keyword) for call, keyword in _CALL_OR_KEYWORD.findall(text)}
    for feature in _FEATURES:
        uses_word = words.intersection(feature.words.split())
        uses_syntax = feature.syntax and re.search(feature.syntax, text)
        if uses_word or uses_syntax:
            raise feature.refusal() from None


def refuse_unsupported_word(word: str) -> None:
    """Raise `FitError` if the name of a method, or a key of an analysis, stands for a feature of another library."""
    for feature in _FEATURES:
        if _lowercase_alphanumeric(word) in feature.words.split():
            raise feature.refusal()


def _lowercase_alphanumeric(word: str) -> str:
    return re.sub(r"[\W_]", "", word.lower())
