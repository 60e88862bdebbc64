"""Tests that onnxruntime is imported without telemetry."""

import os
import sys

import pytest

from p2pfl.learning.inference.onnx_runtime import import_onnxruntime

FAKE_MODULE = """
import os, unittest.mock
switch_on_import = os.environ.get("ORT_DISABLE_TELEMETRY")
disable_telemetry_events = unittest.mock.Mock()
"""


@pytest.mark.parametrize("environment", [{}, {"ORT_DISABLE_TELEMETRY": "0"}])
def test_telemetry_is_off_on_import_and_environment_is_restored(environment, tmp_path, monkeypatch):
    (tmp_path / "onnxruntime.py").write_text(FAKE_MODULE, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "onnxruntime", None)  # undoing this also removes the fake
    del sys.modules["onnxruntime"]
    monkeypatch.setattr(os, "environ", dict(environment))
    module = import_onnxruntime()
    assert module.switch_on_import == "1"
    module.disable_telemetry_events.assert_called_once()
    assert os.environ == environment
