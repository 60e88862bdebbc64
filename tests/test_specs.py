"""Tests for creating components from `name:option=value` specs, and for describing them from their docstrings."""

from dataclasses import dataclass

import pytest

from p2pfl.errors import RecipeError, UsageError
from p2pfl.specs import (
    create_from_spec,
    did_you_mean_suffix,
    docstring_details,
    docstring_source,
    docstring_summary,
    join_names,
    parameter_defaults,
    plugins,
    short_citation,
    split_names,
)
from tests.support.messages import mentions, naming


@dataclass(frozen=True)
class Cake:
    layers: int
    sugar: float
    iced: bool
    tin: str


def cake(tin: str, layers: int = 2, sugar: float = 0.5, iced: bool = False, share: float | None = None) -> Cake:
    """Bake a cake. Said in one line.

    More of it is said here.

    Source: Grandmother, "Cakes for
        everybody", 1950, page 3.
    """
    return Cake(layers, sugar if share is None else share, iced, tin)


def bread() -> Cake:
    """Bake bread."""
    return Cake(0, 0.0, False, "")


FACTORIES = {"cake": cake, "bread": bread}


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("cake", Cake(2, 0.5, False, "round")),
        ("cake:layers=3,iced=true", Cake(3, 0.5, True, "round")),
        ("cake:sugar=.25", Cake(2, 0.25, False, "round")),
        ("cake:sugar=-.25", Cake(2, -0.25, False, "round")),
        ("cake:sugar=1e-3", Cake(2, 0.001, False, "round")),
        ("cake:sugar=1", Cake(2, 1.0, False, "round")),
        ("cake:share=.75", Cake(2, 0.75, False, "round")),
    ],
)
def test_spec_options_are_parsed_and_passed(spec: str, expected: Cake) -> None:
    assert create_from_spec("recipe", spec, FACTORIES, tin="round") == expected


@pytest.mark.parametrize(
    ("spec", "facts"),
    [
        ("Cake", ("recipe 'Cake'", "mean 'cake'", "cake, bread")),
        ("xyz", ("recipe 'xyz'", "cake, bread")),
        ("cake:layer=3", ("'cake'", "option 'layer'", "layers, sugar, iced, share")),
        ("cake:tin=square", ("'cake'", "option 'tin'", "layers, sugar, iced, share")),
        ("cake:layers=2.5", ("'layers'", "'cake'", "'2.5'", "an integer")),
        ("cake:sugar=much", ("'sugar'", "'cake'", "'much'", "a number")),
        ("cake:share=much", ("'share'", "'cake'", "'much'", "a number")),
        ("cake:iced=2", ("'iced'", "'cake'", "'2'", "true or false")),
        ("cake:sugar=inf", ("'sugar'", "'cake'", "inf", "finite")),
        ("cake:sugar=nan", ("'sugar'", "'cake'", "nan", "finite")),
    ],
)
def test_invalid_name_or_option_is_rejected_with_fix(spec: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError) as caught:
        create_from_spec("recipe", spec, FACTORIES, tin="round")
    assert mentions(caught.value, *facts)


def test_component_without_options_rejects_option() -> None:
    with pytest.raises(RecipeError, match=naming("'bread'", "option 'salt'", "no options")):
        create_from_spec("recipe", "bread:salt=1", FACTORIES)


@pytest.mark.parametrize("text", ["", "cake:", "cake:layers", "cake:layers=2,layers=3"])
def test_malformed_spec_is_rejected(text: str) -> None:
    with pytest.raises(UsageError):
        create_from_spec("recipe", text, FACTORIES, tin="round")


def test_description_comes_from_docstring_and_signature() -> None:
    assert docstring_summary(cake) == "Bake a cake. Said in one line."
    assert parameter_defaults(cake) == {"layers": 2, "sugar": 0.5, "iced": False, "share": None}
    assert docstring_summary(bread) == "Bake bread."
    assert docstring_source(cake) == 'Grandmother, "Cakes for everybody", 1950, page 3.'
    assert docstring_source(bread) == ""
    assert (docstring_details(cake), docstring_details(bread)) == ("More of it is said here.", "")


def test_short_citation_is_author_and_year() -> None:
    assert short_citation(docstring_source(cake)) == "Grandmother 1950"
    assert short_citation("hearsay") == "hearsay"


@pytest.mark.parametrize(
    ("names", "text"),
    [(["id", "last name"], "id,last name"), (["a, b", 'the "c"'], '"a, b","the ""c"""'), ([], "")],
)
def test_names_round_trip_through_comma_separated_string(names: list[str], text: str) -> None:
    assert join_names(names) == text
    assert split_names(text) == names


def test_did_you_mean_ignores_case_and_dashes() -> None:
    assert did_you_mean_suffix("ill", ["AGE", "ILL"]) == "; did you mean 'ILL'?"
    assert did_you_mean_suffix("batch-sise", ["batch_size"]) == "; did you mean 'batch_size'?"
    assert did_you_mean_suffix("xyz", ["age"]) == ""


def test_custom_factory_may_be_annotated_with_names_that_only_type_checkers_import() -> None:
    def pie(tin: Tin, layers: int = 2) -> Pie:  # noqa: F821
        return tin, layers

    plugins.register("bakery:pie", pie)
    assert create_from_spec("cake", "bakery:pie:layers=3", {}, tin="round") == ("round", 3)
