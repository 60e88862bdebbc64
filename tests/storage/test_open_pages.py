"""Tests for the registry through which processes find the web pages that are served on this machine."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl.errors import UsageError
from p2pfl.storage.open_pages import OpenPage, list_open_pages, register_page
from tests.support.platforms import has_mode

PAGE = OpenPage(address="http://127.0.0.1:1/secret/", kind="peer", name="ann", network="lab", folder="/runs/lab-ann")


def test_page_is_listed_only_while_registered(home: Path) -> None:
    assert list_open_pages() == []
    with register_page(PAGE):
        (page,) = list_open_pages()
        assert (page.address, page.kind, page.name, page.network) == (PAGE.address, "peer", "ann", "lab")
        assert page.since > 1e9
    assert list_open_pages() == []
    assert list((home / "pages").iterdir()) == []


def test_page_record_is_private_to_user(home: Path) -> None:
    with register_page(PAGE):
        (file,) = (home / "pages").iterdir()
        assert has_mode(file, 0o600)
        assert has_mode(file.parent, 0o700)


@pytest.mark.slow
def test_page_of_killed_process_is_removed(home: Path) -> None:
    program = (
        "import os, signal; from p2pfl.storage.open_pages import OpenPage, register_page\nwith "
        "register_page(OpenPage(address='http://127.0.0.1:1/x/', kind='peer')): os.kill(os.getpid(), 9)"
    )
    subprocess.run([sys.executable, "-c", program], env={**os.environ}, check=False)
    assert len(list((home / "pages").iterdir())) == 1
    with register_page(PAGE):  # like the restart of a service that is killed repeatedly
        assert len(list((home / "pages").iterdir())) == 1
    assert list_open_pages() == []
    assert list((home / "pages").iterdir()) == []


def test_pages_of_other_hosts_in_shared_home_are_preserved(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("socket.gethostname", lambda: "elsewhere")
        remote_page = register_page(PAGE)
        remote_page.__enter__()
    assert list_open_pages() == []
    assert len(list((home / "pages").iterdir())) == 1
    remote_page.__exit__(None, None, None)


def test_long_names_are_truncated_and_long_folder_is_omitted() -> None:
    long = OpenPage(address=PAGE.address, kind="peer", name="é" * 500, network="n" * 500, folder="/f" * 600)
    with register_page(long):
        (page,) = list_open_pages()
    assert (page.name, page.network, page.folder) == ("é" * 60, "n" * 60, "")


def test_unwritable_home_raises_usage_error(home: Path) -> None:
    home.parent.mkdir(exist_ok=True)
    home.write_text("")
    with pytest.raises(UsageError, match="P2PFL_HOME"), register_page(PAGE):
        pass
    assert list_open_pages() == []
