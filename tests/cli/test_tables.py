"""Tests that terminal tables fit the available width without breaking numbers or names."""

import io

import pytest
from rich.console import Console

from p2pfl.cli.output.tables import Cell, TableColumn, number_column, print_key_values, print_table, text_column
from p2pfl.cli.peer import doctor, peers
from p2pfl.doctor.diagnosis import Diagnosis
from p2pfl.doctor.multicast import MulticastResult
from p2pfl.doctor.nics import Nic
from p2pfl.live.access.list_peers import ListedPeer
from p2pfl.live.probes.reachability import PeerProbeResult

COLUMNS = (
    "topology",
    number_column("alpha"),
    number_column("seeds"),
    number_column("accuracy, %"),
    number_column("noise floor"),
)
ROWS = [
    ("ring", "0.1", "3", "15.6±4.0", "1.47"),
    ("ring", "10", "3", "36.7±8.0", "1.47"),
    ("one-peer-exponential", "10", "3", "39.7±10.4", "0.688"),
]


def render_table(
    width: int, columns: tuple[str | TableColumn, ...], rows: list[tuple[Cell, ...]], keys: int = 1
) -> list[str]:
    out = io.StringIO()
    print_table(Console(file=out, width=width, highlight=False), columns, rows, keys=keys)
    return out.getvalue().splitlines()


def test_table_that_fits_has_one_line_per_row() -> None:
    assert render_table(80, COLUMNS, ROWS) == [
        "topology              alpha  seeds  accuracy, %  noise floor",
        "ring                    0.1      3     15.6±4.0         1.47",
        "ring                     10      3     36.7±8.0         1.47",
        "one-peer-exponential     10      3    39.7±10.4        0.688",
    ]


def test_headers_wrap_first() -> None:
    assert render_table(52, COLUMNS, ROWS) == [
        "                                    accuracy,  noise",
        "topology              alpha  seeds          %  floor",
        "ring                    0.1      3   15.6±4.0   1.47",
        "ring                     10      3   36.7±8.0   1.47",
        "one-peer-exponential     10      3  39.7±10.4  0.688",
    ]


def test_wide_table_is_split_into_parts_that_repeat_the_keys() -> None:
    assert render_table(45, COLUMNS, ROWS, keys=2) == [
        "                                    accuracy,",
        "topology              alpha  seeds          %",
        "ring                    0.1      3   15.6±4.0",
        "ring                     10      3   36.7±8.0",
        "one-peer-exponential     10      3  39.7±10.4",
        "",
        "topology              alpha  noise floor",
        "ring                    0.1         1.47",
        "ring                     10         1.47",
        "one-peer-exponential     10        0.688",
    ]


def test_markup_and_emoji_codes_are_literal() -> None:
    assert render_table(80, ("[b]name",), [("[red]:smile:[/x]",)]) == ["[b]name", "[red]:smile:[/x]"]


def test_key_value_text_wraps_between_words_within_column() -> None:
    out = io.StringIO()
    print_key_values(Console(file=out, width=31), [("about", "what the owner says of it"), ("tags", "#a")], indent=2)
    assert out.getvalue().splitlines() == ["  about  what the owner says of", "         it", "  tags   #a"]


@pytest.mark.slow
@pytest.mark.parametrize("width", [20, 33, 47, 61, 80, 100, 200])
@pytest.mark.parametrize("keys", [0, 1, 2])
def test_cells_are_never_split(width: int, keys: int) -> None:
    lines = render_table(width, (*COLUMNS, text_column("file")), [(*row, "/a/long/path/of.csv") for row in ROWS], keys)
    output = "\n".join(lines)
    assert [cell for row in ROWS for cell in row if cell not in output] == []
    assert "/a/long/path/of.csv" in output
    assert width < 61 or max(map(len, lines)) <= width


# Tables printed by commands

LONG_IPV6 = "2001:db8:1234:5678:9abc:def0:1234:5678"


def make_console(width: int) -> tuple[Console, io.StringIO]:
    out = io.StringIO()
    return Console(file=out, width=width, highlight=False), out


@pytest.mark.parametrize("width", [30, 60, 80, 120])
def test_peer_list_never_splits_addresses(width: int) -> None:
    console, out = make_console(width)
    addresses = ("10.0.0.1:7470", f"[{LONG_IPV6}]:7470", "[fe80::fc:ff:fe00:1%eth0]:7470")
    peers._print_peers([ListedPeer("ann", "a" * 52, addresses, "home", "mlp", 3, "training", True, True)], console, {})
    assert all(address in out.getvalue() for address in addresses)
    assert sum("7470" in line for line in out.getvalue().splitlines()) == 3
    assert all(word in out.getvalue() for word in ("aaaaaaaa", "yes"))


@pytest.mark.parametrize("width", [30, 60, 80, 120])
def test_doctor_report_never_splits_addresses(width: int) -> None:
    console, out = make_console(width)
    nic = Nic("eth0", ("10.0.0.1", LONG_IPV6, "fe80::fc:ff:fe00:1"))
    probe = PeerProbeResult(
        f"[{LONG_IPV6}]:7470", "p" * 26, "tag", "open", why="of another network, or its key was changed"
    )
    doctor._print_report(Diagnosis((nic,), {"eth0": MulticastResult(own=True)}, (), (probe,), ()), console)
    assert all(address in out.getvalue() for address in (*nic.addresses, probe.address))


def test_peer_list_marks_attacker() -> None:
    console, out = make_console(120)
    peers._print_peers(
        [ListedPeer("eve", "e" * 52, (), "home", "mlp", 3, "training", True, True, "sign-flip")], console, {}
    )
    assert "ATTACKER: sign-flip" in out.getvalue()


def test_peer_list_fits_80_columns() -> None:
    console, out = make_console(80)
    peer = ListedPeer("ann", "a" * 52, ("10.0.0.1:7470",), "home", "mlp", 3, "training", True, True, version="0.1.0")
    peers._print_peers([peer], console, {})
    assert "0.1.0" in out.getvalue()
    assert max(map(len, out.getvalue().splitlines())) <= 80


def test_table_stays_whole_if_no_part_would_fit() -> None:
    assert len(render_table(20, COLUMNS, ROWS[2:])) == 3  # a header of two lines, and the row
