"""Tests which runs a standby machine accepts."""

import pytest
from msgspec.structs import replace

from p2pfl.standby.messages import Offer
from p2pfl.standby.project_code import read_project_code
from p2pfl.standby.terms import find_misfit, hash_columns
from p2pfl.telemetry.version import installed_version
from tests.support.standby import run_spec

_CODE = "from os import system\n\ndef net(): ...\n\nclass Rule: ...\n\ndef _hidden(): ...\n"


@pytest.fixture
def offer(tmp_path):
    (tmp_path / "mine.py").write_text(_CODE)
    return Offer(release=installed_version(), max_peers=1, code=read_project_code(tmp_path))


def test_builtin_components_and_the_functions_of_the_project_are_accepted(offer):
    settings = {"model": "mine.py:net", "robust": "nnm+mine.py:Rule:k=2", "compressor": "quantize:bits=8"}
    for data in ("mnist10k", "cifar10", "quadratic:noise=0.5,dimension=3"):
        assert find_misfit(offer, run_spec(settings, data=data, metrics=("mine.py:net",))) == ""
    assert find_misfit(offer, run_spec({"topology": "graph:nodes=2,edges=0-1"})) == ""


def test_code_that_the_project_does_not_define_is_refused(offer):
    for function in ("os:system", "mine.py:system", "mine.py:_hidden", "../mine.py:net", "/tmp/mine.py:net"):
        for key in ("model", "algorithm", "compressor", "robust", "optimizer", "lr_schedule", "loss", "topology"):
            assert function in find_misfit(offer, run_spec({key: function}))
        assert function in find_misfit(offer, run_spec({"robust": f" nnm+{function}:command=x"}))
        assert function in find_misfit(offer, run_spec(metrics=(function,)))
    assert find_misfit(offer, run_spec(metrics=("mine.py:net,os:system",)))


def test_paths_and_local_settings_are_refused(offer):
    for data in ("rows.csv", "/etc", "own", "digits:load", "quadratic:file=x", "quadratic:a=b.csv", "mnist/../x"):
        assert find_misfit(offer, run_spec(data=data))
    assert "--data food101" in find_misfit(offer, run_spec(data="food101"))
    assert find_misfit(replace(offer, data="food101"), run_spec(data="food101")) == ""
    for topology in ("ring.toml", "cycle:files=a.toml+b.toml", "mine.py:net"):
        assert "topology" in find_misfit(offer, run_spec({"topology": topology}))
    for key in ("data", "target", "init", "out", "track", "preparation"):
        assert key in find_misfit(offer, run_spec({key: "x"}))


def test_own_data_is_used_only_as_its_owner_has_fixed_it(offer):
    offer = replace(offer, data="own", columns=hash_columns({"target": "price"}))
    assert find_misfit(offer, run_spec(data="own")) == ""
    assert find_misfit(offer, run_spec(data="own", columns=hash_columns({"target": "price", "ignore": ""}))) == ""
    assert "columns" in find_misfit(offer, run_spec(data="own", columns=hash_columns({"target": "income"})))
    assert "epsilon" in find_misfit(offer, run_spec({"epsilon": 4.0}, data="own"))
    assert "own data" in find_misfit(offer, run_spec(data="digits"))


def test_own_data_is_trained_on_only_in_batches_of_the_grids_minimum(offer):
    def misfit(validation=0.0, **settings):
        return find_misfit(replace(offer, data="own"), run_spec(settings, data="own", validation=validation))

    assert misfit(batch_size=16) == misfit(steps=1, drop_last=True) == misfit(validation=0.5) == ""
    assert "--batch-size" in misfit(batch_size=15)
    assert "--drop-last" in misfit(steps=1)
    assert "--validation" in misfit(validation=0.99)
    assert find_misfit(offer, run_spec({"batch_size": 1, "steps": 1})) == ""


def test_other_release_is_named(offer):
    assert "0.0.1" in find_misfit(replace(offer, release="0.0.1"), run_spec())


def test_line_endings_do_not_change_the_code(tmp_path, offer):
    (tmp_path / "mine.py").write_bytes(_CODE.replace("\n", "\r\n").encode())
    assert read_project_code(tmp_path) == offer.code
    assert offer.code.functions == ("mine.py:net", "mine.py:Rule")
