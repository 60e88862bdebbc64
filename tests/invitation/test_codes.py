"""Tests for invitation codes: the word list, and lenient parsing of user input."""

import re
from dataclasses import replace
from itertools import pairwise

import pytest

from p2pfl.errors import UsageError
from p2pfl.invitation.codes import WORDS, InvitationCode, generate_code, generate_long_code, looks_like_code, parse_code
from p2pfl.invitation.handover import NetworkKeyMessage
from tests.support.messages import mentions, naming


def test_word_list_has_1024_unique_sorted_words() -> None:
    assert len(WORDS) == len(set(WORDS)) == 1024
    assert list(WORDS) == sorted(WORDS)
    assert all(re.fullmatch(r"[a-z]{4,8}", word) for word in WORDS)


def test_no_word_is_prefix_of_another() -> None:
    assert [pair for pair in pairwise(WORDS) if pair[1].startswith(pair[0])] == []


@pytest.mark.slow
def test_single_typo_never_yields_another_word() -> None:
    words = set(WORDS)
    letters = "abcdefghijklmnopqrstuvwxyz"
    for word in WORDS:
        parts = [(word[:index], word[index:]) for index in range(len(word) + 1)]
        typos = {a + b[1:] for a, b in parts if b}
        typos |= {a + letter + rest for a, b in parts for letter in letters for rest in (b, b[1:])}
        typos |= {a + b[1] + b[0] + b[2:] for a, b in parts if len(b) > 1}
        assert typos & words == {word}


@pytest.mark.parametrize(
    "typed",
    ["7-{}-{}", "7 {} {}", "7{}{}", " 7-{}{}\n", "7 – {} – {}", "07. {}, {}."],
)
@pytest.mark.parametrize("change", [str, str.upper, str.title])
def test_parsing_ignores_case_and_separators(typed: str, change: type[str]) -> None:
    for first, second in [(WORDS[0], WORDS[-1]), (WORDS[500], WORDS[500]), (WORDS[17], WORDS[901])]:
        text = change(typed.format(first, second))
        assert parse_code(text) == InvitationCode(7, (first, second))
        assert looks_like_code(text)


@pytest.mark.parametrize(
    "typed",
    [
        "12000000000034-maple-violin@hub.example.org:443",
        ' "12000000000034 Maple Violin @ HUB.example.org:443".\n',
        "“12000000000034-maple-violin@hub.example.org:443.”",
        "<mailto:12000000000034-maple-violin@hub.example.org:443>",
        "`p2pfl network join '12000000000034-maple-violin@hub.example.org:443'`",
    ],
)
def test_line_is_parsed_as_people_paste_it(typed: str) -> None:
    assert looks_like_code(typed)
    assert parse_code(typed) == InvitationCode(12, ("maple", "violin"), "000000000034", "hub.example.org:443")


@pytest.mark.parametrize("address", ["", "hub", "hub:", "hub:99999", "10.0.0:7470", "::1:7470"])
def test_line_with_incomplete_address_is_rejected(address: str) -> None:
    with pytest.raises(UsageError, match="HOST:PORT"):
        parse_code(f"7000000000034-maple-violin@{address}")


def test_ticket_depends_on_long_number_and_not_on_words() -> None:
    code = generate_long_code(7)
    assert parse_code(f"{code}@[2001:db8::1]:7470") == replace(code, address="[2001:db8::1]:7470")
    assert replace(code, words=("a", "b")).ticket == code.ticket != generate_long_code(7).ticket


def test_unknown_word_error_suggests_similar_words() -> None:
    first, second = "maple", "violin"
    assert {first, second} <= set(WORDS)
    with pytest.raises(UsageError, match=naming("'mapel'", "maple")) as raised:
        parse_code("7-mapel-violin")
    assert mentions(raised.value, "did not count", "attempt")
    with pytest.raises(UsageError, match=r"'mapple'.*'vyolin'"):
        parse_code("7-mapple-vyolin")


@pytest.mark.parametrize("typed", ["", "7", "maple-violin", "7-maple", "7-maple-violin-maple", "777-maple-violin"])
def test_malformed_code_error_shows_example(typed: str) -> None:
    with pytest.raises(UsageError, match="7-maple-violin"):
        parse_code(typed)


@pytest.mark.parametrize("name", ["key", "-", "home/key", "7/maple/violin", "keys/7-maple", "home:abc-def", "2key"])
def test_file_names_are_not_mistaken_for_codes(name: str) -> None:
    assert not looks_like_code(name)


def test_generated_numbers_are_unused_and_short() -> None:
    taken: set[int] = set()
    for _ in range(99):
        number = generate_code(taken).number
        assert number not in taken
        taken.add(number)
        assert max(taken) < 10 or len(taken) > 9
    assert generate_code(taken).number in taken


def test_generated_words_cover_word_list() -> None:
    drawn = [word for _ in range(4000) for word in generate_code().words]
    assert len(set(drawn)) > 1000  # of 1024; fewer is extremely unlikely


GROUP_CODE = "7-maple-violin-tiger-quartz"


@pytest.mark.parametrize("separator", ["-", " ", "", " – "])
def test_group_code_and_line_are_parsed(separator: str) -> None:
    for code in (generate_code(is_group=True), generate_long_code(12, is_group=True)):
        typed = str(code).upper().replace("-", separator)
        assert looks_like_code(typed)
        assert parse_code(f"{typed}@hub:443") == replace(code, address="hub:443")
        assert code.is_group


def test_check_word_catches_mistakes_in_group_code() -> None:
    number, *words = GROUP_CODE.split("-")
    assert parse_code(GROUP_CODE).words == tuple(words)
    mistakes = [["1", *words], [number, words[1], words[0], *words[2:]], [number, "marble", *words[1:]]]
    for parts in mistakes:
        with pytest.raises(UsageError, match=naming("mistake", "did not count")):
            parse_code("-".join(parts))


def test_key_message_repr_hides_token() -> None:
    assert "secret" not in repr(NetworkKeyMessage(token="home:secret"))
