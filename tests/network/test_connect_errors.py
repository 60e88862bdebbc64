"""Tests the explanations of errors that occur while connecting."""

import ssl

from p2pfl.network.http.connect_errors import _explain_connect_error


def test_invalid_record_is_recognized_if_python_has_no_name_for_the_reason() -> None:
    error = ssl.SSLError(1, "[SSL] record layer failure (_ssl.c:2580)")  # from Python 3.12 with a newer OpenSSL
    assert "--insecure" in _explain_connect_error(error).text
